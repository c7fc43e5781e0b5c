// Tests how `dmio` reacts to replies that a real daemon gives only with the kernel's nbd driver or
// after rare faults. A real control server with a scripted handler stands in for the daemon.
//
// `dmio` is the CLI, and sends its commands to the daemon over a control socket. An attachment is a
// /dev/nbdN that is connected to a device, and a manual attachment is one that the daemon did not
// set up. A leg is a file or disk that stores a device's data.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';

import { SILENT_LOG } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { ControlServer, type CommandHandler } from '../../daemon/service/control/server.ts';
import { expectRefused, ok, path } from '../support/daemon/in-process.ts';

const originalPath = process.env['PATH'];
let server: ControlServer;

/** Starts the stand-in daemon on the test's control socket. `handler` answers every command. */
async function listen(handler: CommandHandler): Promise<void> {
  server = await ControlServer.listen(path('control.sock'), SILENT_LOG, handler);
}

afterEach(async () => {
  process.env['PATH'] = originalPath;
  server.close();
  await server.drain();
});

it('detach --unmount leaves the filesystems of a manual attachment mounted', async () => {
  mkdirSync('bin');
  writeFileSync('bin/umount', `#!/bin/sh\necho "$1" >>${path('unmounted')}\n`, { mode: 0o755 });
  process.env['PATH'] = path('bin');
  const attached = [
    { device: '/dev/nbd0', name: 'data', mounts: [path('managed')], byHand: false },
    { device: '/dev/nbd1', name: 'data', mounts: [path('manual')], byHand: true },
  ];
  await listen(({ command }) =>
    Promise.resolve(command === 'attached' ? { attached } : { detached: ['/dev/nbd0'] }),
  );
  expect(await ok('detach data --unmount')).toBe('detached /dev/nbd0\n');
  expect(readFileSync('unmounted', 'utf8')).toBe(`${path('managed')}\n`);
});

it('detach --unmount disconnects a failed device first, so that umount cannot block', async () => {
  const attached = [
    { device: '/dev/nbd0', name: 'data', mounts: [], byHand: false, connections: 0 },
  ];
  const detaches: unknown[] = [];
  await listen(({ command, args }) => {
    if (command === 'detach') detaches.push(args);
    return Promise.resolve({ attached, devices: [{ state: 'failed' }], detached: ['/dev/nbd0'] });
  });
  await expectRefused(1, '/dev/nbd0 was detached, but', 'detach data --unmount');
  expect(detaches).toEqual([{ target: '/dev/nbd0', force: true }]);
});

it('resize prints a bad-leg error unchanged if the error is not about the size of the legs', async () => {
  const message = 'leg /srv/a.img has no dmiod superblock';
  await listen(({ command }) =>
    command === 'resize'
      ? Promise.reject(new ControlError('bad-leg', message))
      : Promise.resolve({ devices: [] }),
  );
  await expectRefused(1, message, 'resize data 2G');
});
