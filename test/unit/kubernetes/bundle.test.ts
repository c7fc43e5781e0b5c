// Checks the files that the build and the driver generate.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const read = (path: string): string => readFileSync(join(ROOT, path), 'utf8');

describe("the CSI driver's bundle", () => {
  it("prints the chart's custom resource definitions", async () => {
    const crds = await runOrThrow(process.execPath, [join(ROOT, 'dist/csi/dmiod-csi.js'), 'crds']);
    expect(read('kubernetes/chart/templates/crds.yaml')).toBe(crds);
  });

  it.each(['@grpc/', '@kubernetes/'])('has %s, which the Debian package lacks', (scope) => {
    expect(read('dist/csi/packages.json')).toContain(scope);
    expect(read('dist/packages.json')).not.toContain(scope);
  });

  it('does not contain the attachment through nbdfuse', () => {
    expect(read('dist/csi/dmiod-csi.js').includes('nbdfuse')).toBe(false);
  });
});
