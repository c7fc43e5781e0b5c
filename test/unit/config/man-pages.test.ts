// Checks dmiod.toml(5) and dmiod(8) against the code, because these man pages are the installed
// reference for config keys and daemon options.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { parseConfig } from '../../../daemon/service/config/load.ts';
import { configSchema } from '../../../daemon/service/config/schema.ts';
import { makeProgram } from '../../../daemon/service/command-line.ts';
import { ROOT } from '../../support/root.ts';

/** Returns the roff source of a man page, with escaped hyphens unescaped. */
const readManPage = (name: string): string =>
  readFileSync(join(ROOT, 'systemd/man', name), 'utf8').replaceAll('\\-', '-');

/** Returns the tags of the page's tagged paragraphs (.TP and .TQ). */
const parseEntries = (page: string): readonly string[] =>
  [...page.matchAll(/^\.T[PQ]\n\.B (.+)$/gm)].map(([, entry = '']) => entry);

describe('dmiod.toml(5)', () => {
  const page = readManPage('dmiod.toml.5');

  it('has an entry for every key, and for nothing else', () => {
    const { tls, limits, peers, alerts, device, ...topLevel } = configSchema.shape;
    const tables = {
      '[tls]': tls.unwrap().shape,
      '[peers]': peers.unwrap().shape,
      '[alerts]': alerts.unwrap().shape,
      '[limits]': limits.unwrap().shape,
      '[device.NAME]': device.unwrap().valueType.shape,
    };
    const keys = Object.entries(tables).flatMap(([table, shape]) =>
      Object.keys(shape).map((key) => `${table} ${key}`),
    );
    const documented = [...Object.keys(topLevel), ...keys];
    expect([...parseEntries(page)].sort()).toEqual(documented.sort());
  });

  it('gives the defaults that the installed dmiod.toml shows', () => {
    const sampleConfig = readFileSync(join(ROOT, 'systemd/dmiod.toml'), 'utf8');
    const text = sampleConfig.replace(/^#(?=\[|[a-z-]+ = )/gm, '');
    expect(Object.keys(parseConfig('/etc/dmiod/dmiod.toml', text).device)).toEqual(['data']);
    const settings = [...sampleConfig.matchAll(/^#([a-z-]+) = \[?"?([^\]"\n]+)/gm)];
    const withoutDefault = settings.filter(([, key = '', value = '']) => {
      const roff = new RegExp(`^\\.B (?:\\[device\\.NAME\\] )?${key}\\n([^]*?)^\\.`, 'm');
      return roff.exec(page)?.[1]?.includes(`Default: ${value}`) !== true;
    });
    // This key has no default, so the sample file shows an example value.
    expect(withoutDefault.map(([, key]) => key)).toEqual(['allow']);
  });

  it('has an example that parses', () => {
    const [, example = ''] = /^\.SH EXAMPLE\n\.nf\n([^]*?)^\.fi$/m.exec(page) ?? [];
    expect(Object.keys(parseConfig('/etc/dmiod/dmiod.toml', example).device)).toEqual(['data']);
  });
});

describe('dmiod(8)', () => {
  it('has an entry for every option, and for nothing else', () => {
    const options = makeProgram().options.map(({ long }) => long);
    const entries = parseEntries(readManPage('dmiod.8')).filter((entry) => entry.startsWith('--'));
    expect([...entries].sort()).toEqual([...options].sort());
  });
});
