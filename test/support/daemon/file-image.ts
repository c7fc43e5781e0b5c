// Remembers and compares the content of leg files. `readFileSync` would allocate the whole file for
// each check, and the page faults and garbage collections then cost more than most commands under test.
import {
  closeSync,
  constants,
  existsSync,
  ftruncateSync,
  openSync,
  readdirSync,
  readSync,
  writeSync,
} from 'node:fs';
import { join } from 'node:path';

import { getErrorCode } from '../../../daemon/host/os/system-error.ts';

const CHUNK_BYTES = 128 * 1024;
const scratch = Buffer.alloc(CHUNK_BYTES);

/** Yields the first `maxBytes` of a file in chunks. Each chunk is valid only until the next read. */
export function* readChunks(file: string, maxBytes = Infinity): Generator<Buffer> {
  const fd = openSync(file, 'r');
  try {
    for (let offset = 0; offset < maxBytes; offset += CHUNK_BYTES) {
      const length = readSync(fd, scratch, 0, Math.min(CHUNK_BYTES, maxBytes - offset), offset);
      if (length > 0) yield scratch.subarray(0, length);
      if (length < CHUNK_BYTES) return;
    }
  } finally {
    closeSync(fd);
  }
}

/** The content that a file, or its first `maxBytes`, had when the image was constructed. */
export class FileImage {
  readonly file: string;
  readonly sizeBytes: number = 0;
  private readonly maxBytes: number;
  /** Equal neighbors share one buffer, so that holes and fill patterns take no memory. */
  private readonly chunks: Buffer[] = [];

  constructor(file: string, maxBytes = Infinity) {
    this.file = file;
    this.maxBytes = maxBytes;
    for (const chunk of readChunks(file, maxBytes)) {
      const previous = this.chunks.at(-1);
      this.chunks.push(previous?.equals(chunk) === true ? previous : Buffer.from(chunk));
      this.sizeBytes += chunk.length;
    }
  }

  /** Returns whether `file`, by default the image's own file, exists and has this content. */
  matches(file = this.file): boolean {
    if (!existsSync(file)) return false;
    let count = 0;
    for (const chunk of readChunks(file, this.maxBytes)) {
      if (this.chunks[count]?.equals(chunk) !== true) return false;
      count += 1;
    }
    return count === this.chunks.length;
  }

  /** Makes the file equal to the image again. Writes only the chunks that differ. */
  restore(): void {
    if (this.matches()) return;
    const fd = openSync(this.file, constants.O_RDWR | constants.O_CREAT, 0o600);
    ftruncateSync(fd, this.sizeBytes);
    for (const [index, chunk] of this.chunks.entries()) {
      const offset = index * CHUNK_BYTES;
      const found = scratch.subarray(0, readSync(fd, scratch, 0, chunk.length, offset));
      if (!found.equals(chunk)) writeSync(fd, chunk, 0, chunk.length, offset);
    }
    closeSync(fd);
  }
}

/**
 * Returns the images of all files below `dir`, as they were at one moment. Other threads may be writing,
 * so the files are read until a second pass finds no change. A mix of older and newer blocks would be a
 * state that no crash can leave.
 */
export function captureDirectory(dir: string): FileImage[] {
  for (;;) {
    try {
      const images = readdirSync(dir, { recursive: true, withFileTypes: true })
        .filter((entry) => entry.isFile())
        .map(({ parentPath, name }) => new FileImage(join(parentPath, name)));
      if (images.every((image) => image.matches())) return images;
    } catch (error) {
      // The daemon renames and deletes state files in the background, such as the list of clients.
      if (getErrorCode(error) !== 'ENOENT') throw error;
    }
  }
}
