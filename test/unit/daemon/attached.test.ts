// Tests a daemon that starts or stops while one of its devices is attached as /dev/nbdN. The daemon
// runs in this process, with a fake /sys.
import { mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join, basename } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { describeMissingDriver } from '../../../daemon/nbd/attach/no-driver.ts';
import { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { readAttachState, writeAttachState } from '../../../daemon/nbd/attach/attach-state.ts';
import { createAndList } from '../../../daemon/service/commands/create.ts';
import { Daemon, type DaemonSettings } from '../../../daemon/service/daemon.ts';
import { DEFAULT_RE_ADD_POLICY } from '../../../daemon/devices/membership/auto-re-add.ts';
import { openLog } from '../../../daemon/host/log/log.ts';
import { toDeviceRequest } from '../../support/daemon/device-manager.ts';
import { needs } from '../../support/capabilities.ts';
import { installSlowNbdClient } from '../../support/fakes/slow-nbd-client.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const PID = 812;
/** An nbd device index that no machine has, so that the tests cannot affect a real device. */
const INDEX = 9999;

const dir = createTempDir();

function writeFakeFile(path: string, text: string): void {
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, text);
}

// Each log listens for the exit of the process, so all daemons share one.
const log = openLog('silent');

/**
 * Starts a daemon with the device `data`. `root` holds its state directory and its fake /sys and
 * /proc. `control` is the path of the control socket, or null for none.
 */
async function startDaemon(
  root: string,
  control: string | null,
  runtimeDir?: string,
  listen: DaemonSettings['listen'] = [],
): Promise<Daemon> {
  const settings: DaemonSettings = {
    control,
    stateDir: join(root, 'state'),
    runtimeDir,
    enabledUnitsDir: join(root, 'wants'),
    listen,
    metrics: null,
    engine: 'node',
    autoReAdd: DEFAULT_RE_ADD_POLICY,
    nbdBlocks: new NbdSysfs(root),
  };
  const daemon = await Daemon.start(settings, log);
  await daemon.started;
  const linear = join(dir, `${basename(root)}.img`);
  if (!daemon.manager.has('data'))
    await createAndList(daemon.manager, toDeviceRequest('data', { linear, sizeBytes: 2 ** 20 }));
  return daemon;
}

it('refuses to attach if the nbd driver cannot be loaded, and suggests nbdfuse', async () => {
  const root = join(dir, 'no-driver');
  const control = join(root, 'control');
  const client = installSlowNbdClient(root, INDEX, PID);
  // The fake programs come first on PATH, so that the test cannot load the real driver.
  writeFileSync(join(root, 'bin/modprobe'), '#!/bin/sh\nexit 1\n', { mode: 0o755 });
  const path = join(root, 'nbd.sock');
  const daemon = await startDaemon(root, control, undefined, [{ kind: 'unix', path }]);
  await expect(call(control, 'attach', { name: 'data', connections: 1 })).rejects.toMatchObject({
    code: 'unsupported',
    message: describeMissingDriver('data', `nbd+unix:///data?socket=${path}`, false),
  });
  await daemon.stop(0);
  client.remove();
});

it('reports an attached mirror whose record was deleted, and keeps its name from a new device', async () => {
  const root = join(dir, 'deleted');
  const control = join(root, 'control');
  const runtimeDir = join(root, 'run');
  const first = await startDaemon(root, control, runtimeDir);
  const mirror = [join(root, 'a.img'), join(root, 'b.img')];
  const sizeBytes = 2 ** 20;
  await createAndList(first.manager, toDeviceRequest('mounted', { mirror, sizeBytes }));
  await first.stop(0);
  writeFakeFile(join(root, `sys/block/nbd${INDEX}/pid`), `${PID}\n`);
  const settings = { connections: 1, timeoutSeconds: 10, deadSeconds: 300, sizeBytes };
  writeAttachState(join(runtimeDir, 'attached.json'), '', [
    { index: INDEX, name: 'mounted', pid: PID, ...settings },
  ]);
  rmSync(join(root, 'state'), { recursive: true });
  const second = await startDaemon(root, control, runtimeDir);
  const { devices } = await call(control, 'status', {});
  const other = { name: 'mounted', linear: join(root, 'other.img'), sizeBytes };
  const [created] = await Promise.allSettled([call(control, 'create', other)]);
  await second.stop(0);
  expect(devices.find(({ name }) => name === 'mounted')).toMatchObject({
    state: 'failed',
    conditions: [{ code: 'attachment-missing', health: 'FAILED', command: 'dmio assemble --scan' }],
  });
  expect(created).toMatchObject({ status: 'rejected', reason: { code: 'exists' } });
});

it('reports the devices that the host attaches at boot, until their units are disabled', async () => {
  const root = join(dir, 'at-boot');
  const control = join(root, 'control');
  for (const unit of ['dmiod-attach@data', 'dmiod-attach@gone', 'dmiod-attach@data@old', 'other'])
    writeFakeFile(join(root, 'wants', `${unit}.service`), '');
  const daemon = await startDaemon(root, control);
  const listConditions = async () =>
    (await call(control, 'status', {})).devices.flatMap(({ name, conditions }) =>
      conditions.map(({ code, health }) => `${name} ${code} ${health}`),
    );
  const atFirst = await listConditions();
  await Promise.allSettled([call(control, 'attach', { name: 'data', connections: 0 })]);
  const afterFailure = await listConditions();
  const { devices: listed } = await call(control, 'ls', {});
  rmSync(join(root, 'wants'), { recursive: true });
  const whenDisabled = await listConditions();
  await daemon.stop(0);
  expect(atFirst).toEqual(['data attachment-missing STARTING', 'gone attachment-missing FAILED']);
  expect(afterFailure[0]).toBe('data attachment-missing ATTENTION');
  expect(listed.map(({ name }) => name)).toEqual(['data']);
  expect(whenDisabled).toEqual([]);
});

describe('a stop in the middle of an attach', () => {
  needs('CAP_SYS_ADMIN');

  it('waits for the attach, which is acknowledged and recorded for the next daemon', async () => {
    const root = join(dir, 'stop');
    const control = join(root, 'control');
    writeFakeFile(join(root, `sys/block/nbd${INDEX}/size`), '0\n');
    const daemon = await startDaemon(root, control);
    const client = installSlowNbdClient(root, INDEX, PID);
    const device = `/dev/nbd${INDEX}`;
    const attached = call(control, 'attach', { name: 'data', device, connections: 1 });
    await client.waitForConnect();
    const stopped = daemon.stop(0);
    client.resume();
    expect(await attached).toMatchObject({ device, name: 'data' });
    await stopped;
    expect(readAttachState(join(root, 'state/attached.json'), '')).toMatchObject([
      { index: INDEX },
    ]);
    client.remove();
  });
});

describe('an attach of an nbd device that udev has open', () => {
  needs('CAP_SYS_ADMIN');

  it('succeeds although the kernel refuses the first attempt', async () => {
    const root = join(dir, 'probed');
    const control = join(root, 'control');
    writeFakeFile(join(root, `sys/block/nbd${INDEX}/size`), '0\n');
    const client = installSlowNbdClient(root, INDEX, PID);
    client.resume();
    const program = join(root, 'bin/nbd-client');
    const failOnce = `\n! mkdir ${root}/refused || exit 1\n`;
    writeFileSync(program, readFileSync(program, 'utf8').replace('\n', failOnce));
    const daemon = await startDaemon(root, control);
    const request = { name: 'data', device: `/dev/nbd${INDEX}`, connections: 1 };
    const [outcome] = await Promise.allSettled([call(control, 'attach', request)]);
    await daemon.stop(0);
    client.remove();
    expect(outcome).toMatchObject({ status: 'fulfilled' });
  });
});

describe('an attach that cannot be recorded everywhere', () => {
  needs('CAP_SYS_ADMIN');

  /** Attaches `data` while the list of attachments cannot be written in the directory `blocked`. */
  async function attachWithout(blocked: 'state' | 'run') {
    const root = join(dir, `without-${blocked}`);
    const control = join(root, 'control');
    writeFakeFile(join(root, `sys/block/nbd${INDEX}/size`), '0\n');
    mkdirSync(join(root, 'run'));
    mkdirSync(join(root, blocked, 'attached.json.new'), { recursive: true });
    const client = installSlowNbdClient(root, INDEX, PID);
    client.resume();
    const first = await startDaemon(root, control, join(root, 'run'));
    const request = { name: 'data', device: `/dev/nbd${INDEX}`, connections: 1 };
    const [outcome] = await Promise.allSettled([call(control, 'attach', request)]);
    await first.stop(0);
    const second = await startDaemon(root, control, join(root, 'run'));
    const { devices } = await call(control, 'status', {});
    await second.stop(0);
    client.remove();
    return { outcome, status: devices[0] };
  }

  it('is taken over by the next daemon if only the state directory is unwritable', async () => {
    const { outcome, status } = await attachWithout('state');
    expect(outcome.status).toBe('fulfilled');
    // No kernel accepts the new connection here.
    expect(status).toMatchObject({
      attached: [`/dev/nbd${INDEX}`],
      conditions: [{ code: 'attachment-disconnected' }],
    });
  });

  it('is undone if the runtime directory is unwritable', async () => {
    const { outcome, status } = await attachWithout('run');
    expect(outcome).toMatchObject({ status: 'rejected', reason: { code: 'io' } });
    expect(status?.attached).toEqual([]);
  });
});
