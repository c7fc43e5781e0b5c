// Parses /etc/fstab as described in fstab(5).
import { unescapeOctal } from './mounts.ts';

export interface FstabEntry {
  /** A path, or a tag such as `UUID=1234`, without quotes. */
  readonly source: string;
  readonly mountPoint: string;
}

/** Returns the entries in the text of an fstab file. */
export function parseFstab(text: string): readonly FstabEntry[] {
  const lines = text.matchAll(/^[ \t]*([^#\s]\S*)[ \t]+(\S+)/gm);
  return [...lines].map(([, source = '', mountPoint = '']) => ({
    source: unescapeOctal(source).replace(/^(\w+=)(["'])(.*)\2$/, '$1$3'),
    mountPoint: unescapeOctal(mountPoint),
  }));
}
