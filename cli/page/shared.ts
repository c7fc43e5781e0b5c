/**
 * What all pages of a browser look at, one of them asks for: ten cost the daemon as much as one. Who asks has the lock,
 * and gives it back when nobody sees it any more, as browsers let hidden pages sleep. Returns what ends it.
 */
export function share<T>(name: string, ask: () => Promise<T>, show: (news: T) => void): () => void {
  const others = new BroadcastChannel(name);
  // As text: most looks find nothing new, and then nothing is read or drawn.
  let shown = '';
  const hear = (text: string): void => {
    if (text !== shown) show(JSON.parse(text) as T);
    shown = text;
  };
  others.addEventListener('message', ({ data }: MessageEvent<string>) => hear(data));
  let isOver = false;
  const askWhileSeen = async (): Promise<void> => {
    while (!isOver && !document.hidden) {
      const text = JSON.stringify(await ask());
      if (isOver) return;
      hear(text);
      others.postMessage(text);
      await sleep(EVERY_MS);
    }
  };
  let isInLine = false;
  const getInLine = async (): Promise<void> => {
    if (isOver || document.hidden || isInLine) return;
    isInLine = true;
    // Browsers have no locks for pages that came without TLS from another machine.
    const { locks } = navigator as { locks?: LockManager };
    await (locks === undefined ? askWhileSeen() : locks.request(name, askWhileSeen));
    isInLine = false;
    void getInLine();
  };
  const turned = (): void => void getInLine();
  document.addEventListener('visibilitychange', turned);
  turned();
  return () => {
    isOver = true;
    others.close();
    document.removeEventListener('visibilitychange', turned);
  };
}

const EVERY_MS = 1000;

function sleep(ms: number): Promise<void> {
  return new Promise((done) => setTimeout(done, ms));
}
