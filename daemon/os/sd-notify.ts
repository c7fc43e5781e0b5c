/** sd_notify(3): tells systemd how we are, by datagrams to the socket it named. */
import { AF, SOCK, systemCalls, encodeSockaddrUn } from './syscalls.ts';

/** As long as systemd waits by default for a whole start. */
const DEVICE_START_TIMEOUT_US = 90_000_000;
/** As TimeoutStopSec of dmiod.service. */
const STOP_TIMEOUT_US = 30_000_000;

export interface SystemdNotifier {
  /** False if no service manager listens. */
  readonly isConnected: boolean;
  /** This device is waited for: the start may take so much longer. */
  starting(device: string): void;
  /** The devices serve. */
  ready(): void;
  /** Sets the line that `systemctl status` shows. */
  status(text: string): void;
  reloading(): void;
  /** Said again while it gets on: systemd waits so much longer each time. */
  stopping(): void;
}

const NOOP_NOTIFIER: SystemdNotifier = {
  isConnected: false,
  status: () => undefined,
  starting: () => undefined,
  ready: () => undefined,
  reloading: () => undefined,
  stopping: () => undefined,
};

/**
 * Takes NOTIFY_SOCKET and WATCHDOG_USEC out of the environment, so that no child speaks for us.
 * With a watchdog the event loop proves that it turns, twice in its time.
 */
export function openNotifier(environment: NodeJS.ProcessEnv, pid: number): SystemdNotifier {
  const path = environment['NOTIFY_SOCKET'];
  const watchdogPid = Number(environment['WATCHDOG_PID'] ?? pid);
  const watchdogUs = watchdogPid === pid ? Number(environment['WATCHDOG_USEC'] ?? '0') : 0;
  for (const name of ['NOTIFY_SOCKET', 'WATCHDOG_USEC', 'WATCHDOG_PID']) {
    Reflect.deleteProperty(environment, name);
  }
  if (path === undefined) return NOOP_NOTIFIER;
  const calls = systemCalls();
  const fd = calls.socket(AF.UNIX, SOCK.DGRAM | SOCK.CLOEXEC, 0);
  if (fd < 0) return NOOP_NOTIFIER;
  const address = encodeSockaddrUn(path);
  const send = (...lines: readonly string[]): void => {
    calls.sendTo(fd, Buffer.from(lines.join('\n')), address);
  };
  if (watchdogUs > 0) setInterval(() => send('WATCHDOG=1'), watchdogUs / 2000).unref();
  return {
    isConnected: true,
    starting: (device) =>
      send(`EXTEND_TIMEOUT_USEC=${DEVICE_START_TIMEOUT_US}`, `STATUS=Starting device ${device}`),
    ready: () => send('READY=1'),
    status: (text) => send(`STATUS=${text}`),
    // MONOTONIC_USEC is asked for since 253.
    reloading: () => send('RELOADING=1', `MONOTONIC_USEC=${process.hrtime.bigint() / 1000n}`),
    stopping: () =>
      send(
        'STOPPING=1',
        `EXTEND_TIMEOUT_USEC=${STOP_TIMEOUT_US}`,
        'STATUS=Stopping: completing and flushing in-flight I/O',
      ),
  };
}
