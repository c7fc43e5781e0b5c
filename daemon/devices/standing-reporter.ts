/** The mirror's side of outdating (core/handover/outdating.ts). */
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { isControlError } from '../../core/control/error.ts';
import { withDefaults } from '../../core/control/options.ts';
import type { Log } from '../../core/base/ports.ts';
import { parsePeerUri } from '../../core/nbd/uri.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { describeError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import type { ReportedLeg } from '../engine/running-device/rpc-legs.ts';
import type { Runner } from '../engine/running-device/runner.ts';
import type { DeviceDefinition } from '../state/device-record.ts';
import { ask } from './peers/messages.ts';

const RETRY_MS = 1000;
/** How long a command waits for a host that may be silent. The report is repeated afterward. */
const COMMAND_WAIT_MS = 3000;

interface ReportedDevice {
  readonly definition: DeviceDefinition;
  readonly runner: Runner;
  readonly currentLegs: OpenLegs;
  readonly log: Log;
}

/** Reports each change of a `peer://` leg to the host of that leg, until the host has accepted it. */
export class StandingReporter {
  private readonly device: ReportedDevice;
  /** The latest report about each leg, unless that report has failed. */
  private readonly reports = new Map<string, { key: string; done: Promise<void> }>();
  /** Why the latest report about each leg has failed. */
  readonly lastErrors = new Map<string, string>();
  private timer: NodeJS.Timeout | undefined;
  private isStopped = false;

  constructor(device: ReportedDevice) {
    this.device = device;
  }

  /** False for a mirror that never waits, or whose cluster manager keeps its own record of the legs. */
  get outdatesLegs(): boolean {
    const { definition, currentLegs } = this.device;
    const isManaged = currentLegs.writer.isEpochFixed === true;
    return !isManaged && withDefaults(definition.options).onPeerLoss === 'wait-for-fence';
  }

  stop(): void {
    this.isStopped = true;
  }

  /** Sends the reports that are due, and waits a limited time for the answers. Never rejects. */
  async report(waitMs = COMMAND_WAIT_MS): Promise<void> {
    const { runner, currentLegs } = this.device;
    const paths = [...currentLegs.openPaths, ...currentLegs.keys.keys()];
    if (this.isStopped || paths.every((path) => parsePeerUri(path) === null)) return;
    // The call fails if the device has stopped.
    const legs = await runner
      .call('list-leg-standings', null)
      .catch(fallBackOn(isControlError, []));
    for (const leg of legs) {
      const key = `${leg.uuid} ${leg.transitionCount}`;
      if (leg.standing === null) this.retryLater();
      else if (leg.standing !== 'active' && !this.outdatesLegs) continue;
      else if (this.reports.get(leg.name)?.key !== key)
        this.reports.set(leg.name, { key, done: this.send(leg) });
    }
    const answers = [...this.reports.values()].map(({ done }) => done);
    await withTimeout(Promise.all(answers), waitMs);
  }

  private async send(leg: ReportedLeg): Promise<void> {
    const { runner, currentLegs, definition, log } = this.device;
    const { name, standing, version } = leg;
    const target = parsePeerUri(name);
    if (target === null || standing === null) return;
    try {
      await ask(target, { action: 'standing', ...version, standing, writer: currentLegs.writer });
      if (standing === 'awaited') await runner.call('report-leg-outdated', leg);
      this.lastErrors.delete(name);
    } catch (error) {
      const fields = { device: definition.name, leg: name, why: describeError(error) };
      if (!this.isStopped && this.lastErrors.get(name) !== fields.why)
        log.warn(fields, 'cannot record the state of the leg on its host');
      this.lastErrors.set(name, fields.why);
      this.reports.delete(name);
      this.retryLater();
    }
  }

  private retryLater(): void {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => void this.report(), RETRY_MS).unref();
  }
}
