/** A line of /proc/self/mountinfo (proc_pid_mountinfo(5)). */
export interface Mount {
  readonly id: string;
  /** `8:17`; of btrfs and its like no disk's. */
  readonly device: string;
  readonly mountPoint: string;
  /** What was mounted: `/dev/sda2`. */
  readonly source: string;
}

export function parseMounts(text: string): readonly Mount[] {
  return text.split('\n').flatMap((line) => {
    const fields = line.split(' ').map(unescapeOctal);
    const [id, , device, , mountPoint] = fields;
    // It follows the type, behind the optional fields.
    const source = fields[fields.indexOf('-') + 2] ?? '';
    if (id === undefined || device === undefined || mountPoint === undefined) return [];
    return [{ id, device, mountPoint, source }];
  });
}

/** Blanks in a name, as /proc writes them: `\040`. */
export function unescapeOctal(text: string): string {
  return text.replace(/\\([0-7]{3})/g, (_, code: string) => String.fromCharCode(parseInt(code, 8)));
}
