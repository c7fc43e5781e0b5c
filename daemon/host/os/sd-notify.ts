/**
 * Implements the sd_notify(3) protocol, which reports the daemon's state to systemd in datagrams to
 * NOTIFY_SOCKET.
 */
import { AF, SOCK, systemCalls, encodeSockaddrUn } from './syscalls.ts';

/** Equals TimeoutStopSec in dmiod.service. */
const STOP_TIMEOUT_US = 30_000_000;

export interface SystemdNotifier {
  /**
   * False if NOTIFY_SOCKET was unset or no socket could be created, in which case all methods do
   * nothing.
   */
  readonly isConnected: boolean;
  /** Reports that the daemon accepts commands and NBD clients. */
  ready(): void;
  /** Sets the line that `systemctl status` shows. */
  status(text: string): void;
  reloading(): void;
  /**
   * Reports that the daemon is stopping. Each call extends the stop timeout, so repeat it while
   * making progress.
   */
  stopping(): void;
}

const NOOP_NOTIFIER: SystemdNotifier = {
  isConnected: false,
  status: () => undefined,
  ready: () => undefined,
  reloading: () => undefined,
  stopping: () => undefined,
};

/**
 * Returns a notifier for the service manager named in `environment`, and removes the notification
 * variables so that child processes cannot report on the daemon's behalf. If the watchdog is
 * enabled for `pid`, a timer runs four times per watchdog period, and pings the watchdog once
 * `checkAlive` has resolved. The notifier does nothing if NOTIFY_SOCKET is unset or no socket can be created.
 * Errors from sending are ignored.
 */
export function openNotifier(
  environment: NodeJS.ProcessEnv,
  pid: number,
  checkAlive: () => Promise<void>,
): SystemdNotifier {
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
  if (watchdogUs > 0)
    setInterval(() => void checkAlive().then(() => send('WATCHDOG=1')), watchdogUs / 4000).unref();
  return {
    isConnected: true,
    ready: () => send('READY=1'),
    status: (text) => send(`STATUS=${text}`),
    // systemd 253 and later expect MONOTONIC_USEC with RELOADING=1.
    reloading: () => send('RELOADING=1', `MONOTONIC_USEC=${process.hrtime.bigint() / 1000n}`),
    stopping: () =>
      send(
        'STOPPING=1',
        `EXTEND_TIMEOUT_USEC=${STOP_TIMEOUT_US}`,
        'STATUS=Stopping: completing and flushing in-flight I/O',
      ),
  };
}
