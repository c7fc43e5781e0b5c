// Tests Export, which offers a block device over NBD, and ExportTable: names, sizes, transmission
// flags and shutdown.
import { Export, ExportError } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';

const loop = createManualLoop();
const device = new MemoryDevice({ loop, sectors: 2048 });
const createExport = (name: string): Export => new Export({ name, device });

describe('an export', () => {
  it('advertises the same features for every device, plus READ_ONLY if requested', () => {
    /** Returns the names of the NBD transmission flags that an export advertises. */
    const listFlags = ({ transmissionFlags }: Export): readonly string[] =>
      Object.entries(TRANSMISSION_FLAG).flatMap(([flag, bit]) =>
        (transmissionFlags & bit) === 0 ? [] : [flag],
      );
    const flags = ['HAS_FLAGS', 'SEND_FLUSH', 'SEND_FUA', 'SEND_TRIM', 'SEND_WRITE_ZEROES'];
    flags.push('CAN_MULTI_CONN', 'SEND_CACHE', 'SEND_FAST_ZERO');
    expect(listFlags(createExport('a'))).toEqual(flags);
    const readOnly = new Export({ name: 'a', device, readOnly: true });
    expect(listFlags(readOnly)).toContain('READ_ONLY');
  });

  it('rounds its size down to whole blocks, and prefers blocks of at least 4096 bytes', () => {
    expect(createExport('a').sizeBytes).toBe(2 ** 20);
    expect(createExport('a').preferredBlockBytes).toBe(4096);
    const limits = { logicalBlockSize: 65_536 };
    const odd = new MemoryDevice({ loop, sectors: 2047, limits });
    const coarse = new Export({ name: 'a', device: odd });
    expect(coarse.sizeBytes).toBe(2 ** 20 - 65_536);
    expect(coarse.preferredBlockBytes).toBe(65_536);
  });

  it.each([
    ['', 'must not be empty'],
    ['a\0b', 'valid Unicode without NUL'],
    ['\udc00', 'valid Unicode without NUL'],
    ['x'.repeat(4097), 'longer than 4096 bytes'],
    ['é'.repeat(2049), 'longer than 4096 bytes'],
  ])('cannot be named %j', (name, message) => {
    expect(() => createExport(name)).toThrow(ExportError);
    expect(() => createExport(name)).toThrow(message);
  });

  it('cannot have a description that contains NUL', () => {
    expect(() => new Export({ name: 'a', device, description: '\0' })).toThrow('the description');
  });
});

describe('a table of exports', () => {
  it('finds exports by name, and by the empty name if there is exactly one', () => {
    const table = new ExportTable();
    expect(table.find('')).toBeUndefined();
    const [a, b] = [createExport('a'), createExport('b')];
    table.add(a);
    expect(table.find('')).toBe(a);
    table.add(b);
    expect(table.find('')).toBeUndefined();
    expect(table.find('b')).toBe(b);
    expect(table.list()).toEqual([a, b]);
    expect(() => table.add(createExport('b'))).toThrow('there is already an export named "b"');
    expect(table.remove('a')).toBe(true);
    expect(table.remove('a')).toBe(false);
    expect(table.find('')).toBe(b);
  });

  it('shuts down all exports and waits for their requests', async () => {
    const table = new ExportTable();
    const [a, b] = [createExport('a'), createExport('b')];
    table.add(a);
    table.add(b);
    a.onRequestStarted();
    let isDone = false;
    const shutdown = table.beginShutdown().then(() => {
      isDone = true;
    });
    expect(table.isShuttingDown).toBe(true);
    expect(a.isShuttingDown).toBe(true);
    expect(b.isShuttingDown).toBe(true);
    expect(() => a.onRequestStarted()).toThrow('after the shutdown');
    await b.beginShutdown();
    expect(isDone).toBe(false);
    a.onRequestCompleted();
    await shutdown;
    expect(() => a.onRequestCompleted()).toThrow('more requests completed');
  });
});
