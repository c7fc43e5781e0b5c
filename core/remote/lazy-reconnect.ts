import type { RemoteConnector } from './options.ts';

/**
 * Of a dead device whose server did not even show what it holds: its slots, which are fenced, and connected again when
 * somebody asks for something.
 */
export class LazyReconnect {
  private isActive = false;
  private slots: number[] = [];

  begin(): void {
    this.isActive = true;
  }

  /** True: the slot rests, too. */
  tryDefer(slot: number): boolean {
    if (this.isActive) this.slots.push(slot);
    return this.isActive;
  }

  /** `host` null: they are not to be connected any more. */
  end(connector: RemoteConnector | null): void {
    if (!this.isActive) return;
    this.isActive = false;
    const { slots } = this;
    this.slots = [];
    if (connector !== null) for (const slot of slots) connector.connect(slot);
  }
}
