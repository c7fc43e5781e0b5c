// Runs commands of the documentation in a test's directory, against the daemon that `startDaemon` starts there.
import { mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { runAsync, type RunResult } from '../process/run.ts';
import { DMIO, DMIOD } from '../process/test-process.ts';

export class DocShell {
  private readonly dir: string;
  /** Each documented path, and the path that takes its place. */
  private readonly paths: Readonly<Record<string, string>>;

  /** Maps /srv and /run/dmiod to `dir`. `paths` has further replacements, and takes precedence. */
  constructor(dir: string, paths: Readonly<Record<string, string>> = {}) {
    this.dir = dir;
    this.paths = { ...paths, '/srv/': `${dir}/srv/`, '/run/dmiod/': `${dir}/` };
    mkdirSync(join(dir, 'srv'));
    mkdirSync(join(dir, 'bin'));
    for (const [name, program] of Object.entries({ dmio: DMIO, dmiod: DMIOD })) {
      const start = `#!/bin/sh\nexec ${process.execPath} ${program} "$@"\n`;
      writeFileSync(join(dir, 'bin', name), start, { mode: 0o755 });
    }
  }

  /** Runs a script with bash. The result has all output in `stdout`, with the documented paths. */
  async run(script: string): Promise<RunResult> {
    const { dir, paths } = this;
    const documented = new RegExp(Object.keys(paths).join('|'), 'g');
    // A pipe would stay open for as long as a program that the script has left running, such as nbdfuse.
    const output = join(dir, 'output');
    rmSync(output, { force: true });
    const prelude = `exec >>${output} 2>&1\nexport COLUMNS=1000 PATH=${dir}/bin:$PATH DMIO_CONTROL=${dir}/control.sock\n`;
    const mapped = script.replaceAll(documented, (path) => paths[path] ?? path);
    const result = await runAsync(dir, 'bash', '-c', prelude + mapped);
    const restore = (text: string, [path, real]: readonly [string, string]): string =>
      text.replaceAll(real, path);
    return {
      ...result,
      stdout: Object.entries(paths).reduce(restore, readFileSync(output, 'utf8')),
    };
  }

  /** Runs a script in which every command must succeed, and returns its output. */
  async ok(script: string): Promise<string> {
    const { code, stdout } = await this.run(`set -e\n${script}`);
    expect(code === 0 ? '' : `${script}\nexit code ${code}: ${stdout}`).toBe('');
    return stdout;
  }
}
