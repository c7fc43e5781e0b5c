// Reads lists in pages, so that neither the time of a request nor the server's memory grows with the cluster.
import { ApiException } from '@kubernetes/client-node';

/** As in the pager of client-go. */
const PAGE_SIZE = 500;
const HTTP_GONE = 410;

interface Page<T> {
  readonly items: T[];
  /** The client library renames `continue` in the lists of built-in types, but not in those of custom objects. */
  readonly metadata?: { resourceVersion?: string; continue?: string; _continue?: string };
}

/** Requests one page. The argument has the names of the client library's parameters. */
export type ListPage<T> = (page: { limit?: number; _continue?: string }) => Promise<Page<T>>;

/**
 * Returns all items, which the server takes from one snapshot. If etcd has compacted that snapshot before the last
 * page, a single request replaces all pages, as in `ListPager.List` of client-go, because new pages could expire too.
 */
export async function listAll<T>(listPage: ListPage<T>): Promise<Page<T>> {
  let page = await listPage({ limit: PAGE_SIZE });
  const items = [...page.items];
  for (;;) {
    const token = page.metadata?._continue ?? page.metadata?.continue ?? '';
    if (token === '') return { ...page, items };
    try {
      page = await listPage({ limit: PAGE_SIZE, _continue: token });
    } catch (error) {
      if (error instanceof ApiException && error.code === HTTP_GONE) return listPage({});
      throw error;
    }
    items.push(...page.items);
  }
}
