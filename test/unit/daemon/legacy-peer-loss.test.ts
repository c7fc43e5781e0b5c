// Tests that device records (the JSON files that describe devices) keep their peer-loss policy if
// they were written before `--when-alone` was renamed to `--on-peer-loss`. The policy decides
// whether a mirror continues I/O when it loses contact with the other host.
import { parseDeviceFile } from '../../../daemon/state/device-record.ts';

/**
 * Parses an old record with the given `whenAlone` value. Returns the record or an error message.
 */
function parseWith(whenAlone: string): ReturnType<typeof parseDeviceFile> {
  const record = {
    format: 2,
    name: 'data',
    source: 'create',
    table: ['0 2048 mirror native 1 1024 2 /srv/a.img 0 /srv/b.img 0'],
    readOnly: false,
    readPolicy: 'least-pending',
    whenAlone,
    setUuid: null,
    legs: [],
  };
  return parseDeviceFile(JSON.stringify(record), 'data');
}

it.each([
  ['go-on', 'continue'],
  ['ask', 'wait-for-fence'],
  ['wait', 'wait'],
])('loads whenAlone "%s" as onPeerLoss "%s"', (whenAlone, onPeerLoss) => {
  const record = parseWith(whenAlone);
  expect(record).toMatchObject({ name: 'data', options: { onPeerLoss } });
  expect(record).not.toHaveProperty('whenAlone');
});

it('moves the top-level options of an older record into `options`', () => {
  const old = { readPolicy: 'prefer=1', legTimeout: ['5'], verifyReads: true };
  const fields = {
    format: 2,
    name: 'data',
    source: 'config',
    table: ['0 8 zero'],
    readOnly: false,
  };
  const text = JSON.stringify({
    ...fields,
    ...old,
    cache: { '/a': 'none' },
    checksums: 'on',
    setUuid: null,
    legs: [],
  });
  const configOptions = { ...old, cache: ['/a=none'] };
  expect(parseDeviceFile(text, 'data')).toMatchObject({
    options: { ...configOptions, checksums: 'on' },
    configOptions,
  });
});

it('rejects an unknown whenAlone value instead of using the default policy', () => {
  expect(parseWith('never')).toEqual(expect.stringContaining('whenAlone'));
});
