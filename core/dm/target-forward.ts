/*
 * The table line of a device that forwards its clients to another host: `forward URI`. As with
 * `mirror`, the caller supplies the implementation.
 */
import { escapeWord } from './args.ts';
import { TableError, type Target, type TargetType } from './target.ts';

export const FORWARD_TARGET = 'forward';

export function formatForwardArgs(uri: string): string {
  return escapeWord(uri);
}

/** Returns the `forward` target type. `build` constructs the target for a URI. */
export function createForwardTargetType(
  build: (type: TargetType, uri: string) => Target,
): TargetType {
  const type: TargetType = {
    name: FORWARD_TARGET,
    version: [1, 0, 0],
    parse(_startSector, _sectors, [uri, ...rest]) {
      if (uri === undefined || rest.length > 0)
        throw new TableError('the forward target takes one argument, the URI of the serving host');
      return { type, devices: [], build: () => build(type, uri) };
    },
  };
  return type;
}
