const POLL_INTERVAL_MS = 1000;
/** A page repeats its wish whenever it hears news. One that is closed or hidden does not. */
const SUBSCRIPTION_TTL_MS = 3 * POLL_INTERVAL_MS;

type Message = { readonly news: string } | { readonly wish: string };

/**
 * One page of a browser asks for all of them, once a second: ten cost the daemon as much as one. It has a lock, and
 * gives it back when nobody sees it any more, as browsers let hidden pages sleep.
 */
export class SharedPoll<T> {
  /** What this page wants asked besides. */
  subscription: string | null = null;
  private readonly name: string;
  private readonly fetchUpdate: (subscriptions: string[]) => Promise<T>;
  private readonly channel: BroadcastChannel;
  /** Of the other pages: when each was last heard. */
  private readonly subscriptionSeenMs = new Map<string, number>();
  private onUpdate: (news: T) => void = () => undefined;
  /** As text: most polls find nothing new, and then nothing is read or drawn. */
  private lastUpdateJson = '';
  private isCandidate = false;

  /** `ask` is given the wishes of all pages, and does not throw. */
  constructor(name: string, fetchUpdate: (subscriptions: string[]) => Promise<T>) {
    this.name = name;
    this.fetchUpdate = fetchUpdate;
    this.channel = new BroadcastChannel(name);
  }

  start(onUpdate: (news: T) => void): void {
    this.onUpdate = onUpdate;
    this.channel.addEventListener('message', ({ data }: MessageEvent<Message>) => {
      if ('wish' in data) this.subscriptionSeenMs.set(data.wish, performance.now());
      else this.receiveUpdate(data.news);
    });
    document.addEventListener('visibilitychange', () => void this.runForLeader());
    void this.runForLeader();
  }

  /** For the next poll, and all after it. */
  subscribe(subscription: string | null): void {
    this.subscription = subscription;
    if (subscription !== null && !document.hidden)
      this.channel.postMessage({ wish: subscription } satisfies Message);
  }

  private receiveUpdate(news: string): void {
    if (news !== this.lastUpdateJson) this.onUpdate(JSON.parse(news) as T);
    this.lastUpdateJson = news;
    this.subscribe(this.subscription);
  }

  private async runForLeader(): Promise<void> {
    if (document.hidden || this.isCandidate) return;
    this.isCandidate = true;
    // Browsers have no locks for pages that came without TLS from another machine.
    const { locks } = navigator as { locks?: LockManager };
    await (locks?.request(this.name, () => this.pollWhileVisible()) ?? this.pollWhileVisible());
    this.isCandidate = false;
    void this.runForLeader();
  }

  private async pollWhileVisible(): Promise<void> {
    while (!document.hidden) {
      const news = JSON.stringify(await this.fetchUpdate(this.listSubscriptions()));
      this.channel.postMessage({ news } satisfies Message);
      this.receiveUpdate(news);
      await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
    }
  }

  private listSubscriptions(): string[] {
    const recent = [...this.subscriptionSeenMs].filter(
      ([, atMs]) => performance.now() - atMs < SUBSCRIPTION_TTL_MS,
    );
    const subscriptions = new Set(recent.map(([subscription]) => subscription));
    if (this.subscription !== null) subscriptions.add(this.subscription);
    return [...subscriptions].sort();
  }
}
