/** The result of the control command `clients`. */

/** One client of a device or of its snapshots, with all its connections. */
export interface ClientStatus {
  /** The name of the device, or `DEVICE@SNAPSHOT`. */
  readonly export: string;
  /** An expected client was disconnected by the daemon, and may reconnect at any time. */
  readonly state: 'connected' | 'expected';
  readonly readOnly: boolean;
  readonly connections: number;
  /** Names the client for a person, such as "qemu-system-x86 (PID 812, UID 64055)". */
  readonly description: string;
  /** The local process. Null for TCP, and for a process in another PID namespace. */
  readonly pid: number | null;
  readonly uid: number | null;
  /** The IP address of a TCP client. */
  readonly address: string | null;
}

export interface ClientsReport {
  readonly name: string;
  readonly exclusive: boolean;
  /** The remaining time in which one further writer is admitted, or 0. */
  readonly admitsOneForMs: number;
  readonly clients: readonly ClientStatus[];
  readonly forgotten: readonly ClientStatus[];
  /** On a forwarding host, the clients of the serving host, which counts each forwarding host as one. */
  readonly server?: Pick<ClientsReport, 'clients' | 'forgotten'> & {
    readonly host: string;
    /** Why those clients are unknown, or null. */
    readonly error: string | null;
  };
}
