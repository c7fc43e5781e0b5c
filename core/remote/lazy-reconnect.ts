import type { RemoteHost } from './options.ts';

/**
 * Of a dead device whose server did not even show what it holds: its slots, which are fenced, and connected again when
 * somebody asks for something.
 */
export class RestingSlots {
  private isOn = false;
  private slots: number[] = [];

  begin(): void {
    this.isOn = true;
  }

  /** True: the slot rests, too. */
  takes(slot: number): boolean {
    if (this.isOn) this.slots.push(slot);
    return this.isOn;
  }

  /** `host` null: they are not to be connected any more. */
  end(host: RemoteHost | null): void {
    if (!this.isOn) return;
    this.isOn = false;
    const { slots } = this;
    this.slots = [];
    if (host !== null) for (const slot of slots) host.connect(slot);
  }
}
