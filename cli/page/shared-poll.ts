const EVERY_MS = 1000;
/** A page repeats its wish whenever it hears news. One that is closed or hidden does not. */
const WISH_MS = 3 * EVERY_MS;

type Message = { readonly news: string } | { readonly wish: string };

/**
 * One page of a browser asks for all of them, once a second: ten cost the daemon as much as one. It has a lock, and
 * gives it back when nobody sees it any more, as browsers let hidden pages sleep.
 */
export class SharedPoll<T> {
  /** What this page wants asked besides. */
  wish: string | null = null;
  private readonly name: string;
  private readonly ask: (wishes: string[]) => Promise<T>;
  private readonly others: BroadcastChannel;
  /** Of the other pages: when each was last heard. */
  private readonly wishedMs = new Map<string, number>();
  private show: (news: T) => void = () => undefined;
  /** As text: most polls find nothing new, and then nothing is read or drawn. */
  private shown = '';
  private isInLine = false;

  /** `ask` is given the wishes of all pages, and does not throw. */
  constructor(name: string, ask: (wishes: string[]) => Promise<T>) {
    this.name = name;
    this.ask = ask;
    this.others = new BroadcastChannel(name);
  }

  start(show: (news: T) => void): void {
    this.show = show;
    this.others.addEventListener('message', ({ data }: MessageEvent<Message>) => {
      if ('wish' in data) this.wishedMs.set(data.wish, performance.now());
      else this.hear(data.news);
    });
    document.addEventListener('visibilitychange', () => void this.getInLine());
    void this.getInLine();
  }

  /** For the next poll, and all after it. */
  wishFor(wish: string | null): void {
    this.wish = wish;
    if (wish !== null && !document.hidden) this.others.postMessage({ wish } satisfies Message);
  }

  private hear(news: string): void {
    if (news !== this.shown) this.show(JSON.parse(news) as T);
    this.shown = news;
    this.wishFor(this.wish);
  }

  private async getInLine(): Promise<void> {
    if (document.hidden || this.isInLine) return;
    this.isInLine = true;
    // Browsers have no locks for pages that came without TLS from another machine.
    const { locks } = navigator as { locks?: LockManager };
    await (locks?.request(this.name, () => this.askWhileSeen()) ?? this.askWhileSeen());
    this.isInLine = false;
    void this.getInLine();
  }

  private async askWhileSeen(): Promise<void> {
    while (!document.hidden) {
      const news = JSON.stringify(await this.ask(this.wishes()));
      this.others.postMessage({ news } satisfies Message);
      this.hear(news);
      await new Promise((done) => setTimeout(done, EVERY_MS));
    }
  }

  private wishes(): string[] {
    const heard = [...this.wishedMs].filter(([, atMs]) => performance.now() - atMs < WISH_MS);
    const wishes = new Set(heard.map(([wish]) => wish));
    if (this.wish !== null) wishes.add(this.wish);
    return [...wishes].sort();
  }
}
