// Tests how a device record stores a `DeviceSpec`.
import { NATIVE_METADATA } from '../../../daemon/spec/metadata.ts';
import { createForwardSpec, createLinearSpec, type DeviceSpec } from '../../../daemon/spec/spec.ts';
import { parseDeviceFile } from '../../../daemon/state/device-record.ts';

const MIRROR = {
  kind: 'mirror',
  sectors: 2048,
  regionSectors: 64,
  metadata: NATIVE_METADATA,
  legs: ['/a', '/my file'],
} as const;

function loadRecord(fields: object): ReturnType<typeof parseDeviceFile> {
  const rest = { readOnly: false, mirrorUuid: null, legs: [], options: {}, keys: {} };
  return parseDeviceFile(JSON.stringify({ format: 3, name: 'd', ...rest, ...fields }), 'd');
}

it.each<DeviceSpec>([
  MIRROR,
  { ...MIRROR, metadata: { mode: 'external', dir: '/my dir' } },
  createLinearSpec('/my file', 16),
])('loads the stored spec %j unchanged', (spec) => {
  expect(loadRecord({ spec }).spec).toEqual(spec);
});

it.each([
  { ...MIRROR, kind: 'raid5' },
  { ...MIRROR, regionSectors: 65 },
  { ...MIRROR, legs: [] },
  { ...MIRROR, sectors: 0 },
  { ...createLinearSpec('/a', 16), legs: ['/a', '/b'] },
  createForwardSpec(16),
])('refuses the stored spec %j', (spec) => {
  expect(() => loadRecord({ spec })).toThrow('spec');
});

it('says that a record with a table comes from another version', () => {
  expect(() => loadRecord({ format: 2, table: ['0 8 linear /a 0'] })).toThrow(
    'has format version 2, which dmiod',
  );
});
