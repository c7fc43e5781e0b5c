/**
 * The credentials and the transport of each request to the API server, including each watch.
 *
 * The kubelet replaces the pod's token and CA bundle while the pod runs. The client library reads the bundle for each
 * request, and this module the token. An open watch needs neither, because the server authenticates only its start.
 */
import { readFileSync } from 'node:fs';
import type { AgentOptions } from 'node:https';
import * as k8s from '@kubernetes/client-node';
import * as z from 'zod';

import { assert } from '../../core/base/assert.ts';
import { listAuthorities } from '../../daemon/host/os/authorities.ts';
import { describeRedirect } from '../../daemon/host/os/redirect.ts';

type Dispatcher = NonNullable<ReturnType<k8s.RequestContext['getDispatcher']>>;
type Handler = Parameters<Dispatcher['dispatch']>[1];

const serviceAccount = z.object({ config: z.object({ tokenFile: z.string() }) });

/** A KubeConfig whose requests use the current token, and follow no redirect. */
export class ClusterConfig extends k8s.KubeConfig {
  override createDispatcherOptions(
    cluster: k8s.Cluster | null,
    options: AgentOptions,
  ): k8s.DispatcherOptions {
    return super.createDispatcherOptions(cluster, {
      ...options,
      ca: options.ca ?? listAuthorities(),
    });
  }

  override async applySecurityAuthentication(request: k8s.RequestContext): Promise<void> {
    await super.applySecurityAuthentication(request);
    // The library keeps a token for a minute of the wall clock, and thus beyond its expiry if that clock is set back.
    // `cachingTokenSource` of client-go uses the monotonic clock. The file is in memory, so a read cannot block.
    const file = serviceAccount.safeParse(this.getCurrentUser()?.authProvider).data?.config
      .tokenFile;
    if (file !== undefined)
      request.setHeaderParam('Authorization', `Bearer ${readFileSync(file, 'utf8').trim()}`);
    // The library calls fetch() itself, and has no option for redirects.
    const dispatcher = request.getDispatcher();
    assert(dispatcher !== undefined, 'a request with authorities has no dispatcher');
    request.setDispatcher(
      dispatcher.compose(
        (dispatch) => (options, handler) =>
          dispatch(options, refuseRedirect(request.getUrl(), handler)),
      ),
    );
  }
}

/** Returns a handler that fails the request before fetch() can see a redirect. */
function refuseRedirect(url: string, handler: Handler): Handler {
  return {
    ...handler,
    onResponseStart(controller, status, headers, message) {
      const redirect = describeRedirect(url, status, headers['location']?.toString());
      if (redirect === null)
        handler.onResponseStart?.call(this, controller, status, headers, message);
      else controller.abort(new Error(redirect));
    },
  };
}
