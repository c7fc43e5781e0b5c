/**
 * The result types of the `owner` and `clear-owner` commands. The owner of an export is the mirror,
 * usually on another host, that uses the export as a leg. No other client can write to that export.
 */

export interface ExportOwnerStatus {
  readonly name: string;
  /** `disconnected` means that the export still belongs to a mirror that is stopped or cut off. */
  readonly state: 'connected' | 'disconnected' | 'unowned';
  /** The host of the owner, or null if the export is unowned. */
  readonly host: string | null;
  /**
   * The export's writer epoch, below which no mirror can claim the export. Null if the export has
   * never had an owner.
   */
  readonly epoch: number | null;
}

export interface OwnerReport {
  readonly exports: readonly ExportOwnerStatus[];
}
