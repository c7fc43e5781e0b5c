import {
  toGuardName,
  toLeaseName,
  toProbeFileName,
  toTopologyValue,
} from '../../../kubernetes/api/names.ts';

const SUBDOMAIN = /^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$/;

describe.each([
  ['', toTopologyValue, 63],
  ['dmiod-node-', toLeaseName, 253],
  ['dmiod-guard-', toGuardName, 253],
  ['probe.', toProbeFileName, 255],
])('the name "%sNODE"', (prefix, derive, maxLength) => {
  it('is unchanged if it fits', () => {
    const node = 'n'.repeat(maxLength - prefix.length);
    expect(derive(node)).toBe(prefix + node);
  });

  it('is valid and distinct for the longest names, whether or not the cut follows a dot', () => {
    const nodes = ['a.'.repeat(126), `${'a.'.repeat(125)}aa`, `a${'a.'.repeat(125)}a`];
    const names = nodes.flatMap((start) => [derive(`${start}1`), derive(`${start}2`)]);
    expect(names.filter((name) => name.length > maxLength || !SUBDOMAIN.test(name))).toEqual([]);
    expect(new Set(names).size).toBe(names.length);
  });
});
