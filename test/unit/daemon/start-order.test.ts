import { startTogether } from '../../../daemon/devices/assemble/start-order.ts';

/** Starts that end when the test says so. */
class Starts {
  readonly begun: string[] = [];
  readonly waitedFor: string[] = [];
  private readonly ends = new Map<string, () => void>();

  begin(legs: Readonly<Record<string, readonly string[]>>): Promise<void> {
    const start = (name: string): Promise<void> => {
      this.begun.push(name);
      return new Promise((end) => this.ends.set(name, end));
    };
    const waitingFor = (name: string): void => void this.waitedFor.push(name);
    return startTogether(Object.keys(legs), (name) => legs[name] ?? [], start, waitingFor);
  }

  async end(name: string): Promise<void> {
    this.ends.get(name)?.();
    await this.settled();
  }

  settled(): Promise<void> {
    return new Promise((settled) => setImmediate(settled));
  }
}

it('a device that takes long holds up no other', async () => {
  const starts = new Starts();
  const all = starts.begin({ slow: ['nbd://away/a'], data: ['/a'], more: ['/b'] });
  await starts.settled();
  expect(starts.begun).toEqual(['slow', 'data', 'more']);
  await starts.end('more');
  await starts.end('data');
  expect(starts.waitedFor).toEqual(['slow', 'slow', 'slow']);
  await starts.end('slow');
  await all;
});

it('who names the same leg comes in turn, and a device before the one that stands on it', async () => {
  const starts = new Starts();
  const all = starts.begin({ upper: ['dm:lower', '/c'], lower: ['/a'], second: ['/a', '/b'] });
  await starts.settled();
  expect(starts.begun).toEqual(['lower']);
  await starts.end('lower');
  expect(starts.begun).toEqual(['lower', 'upper', 'second']);
  await starts.end('upper');
  await starts.end('second');
  await all;
});

it('of many some begin, and the others as these end', async () => {
  const starts = new Starts();
  const names = Array.from({ length: 6 }, (_, i) => `d${i}`);
  const all = starts.begin(Object.fromEntries(names.map((name) => [name, [`/${name}`]])));
  await starts.settled();
  expect(starts.begun).toEqual(names.slice(0, 4));
  await starts.end('d2');
  expect(starts.begun).toEqual(names.slice(0, 5));
  for (const name of names) await starts.end(name);
  await all;
});
