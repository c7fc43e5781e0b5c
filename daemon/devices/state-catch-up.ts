/**
 * Keeps the record and the mirror state file of a running device current across a time in which the
 * state directory cannot be written.
 *
 * During that time, the latest superblock goes to the runtime directory (state/copies.ts), so that a
 * restarted daemon still refuses a stale leg. Both files are written again as soon as that is possible,
 * even if the device is idle. The same happens if another program deletes them (state-watch.ts).
 */
import type { Log } from '../../core/base/ports.ts';
import type { CommonSuperblock } from '../../core/mirror/format/superblock.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import type { Runner } from '../engine/running-device/runner.ts';
import { hasLeftPath } from '../state/atomic-file.ts';
import { CATCH_UP_MS } from '../state/copies.ts';
import type { DeviceRecordWriter } from '../state/device-record.ts';
import type { StateFileDir } from '../state/mirror-state-files.ts';

interface RecordedDevice {
  readonly name: string;
  readonly log: Log;
  readonly runner: Runner;
  readonly currentLegs: OpenLegs;
  readonly recordWriter: DeviceRecordWriter;
  readonly isSuspended: boolean;
  readonly legManager: { runExclusive(change: () => Promise<void>): Promise<void> };
}

/** Repeats the failed writes of one device. */
export class StateCatchUp {
  private readonly device: RecordedDevice;
  private readonly stateFiles: StateFileDir | null;
  private timer: NodeJS.Timeout | undefined;
  private isStopped = false;

  /** @param stateFiles null unless the device is a writable mirror */
  constructor(device: RecordedDevice, stateFiles: StateFileDir | null) {
    this.device = device;
    this.stateFiles = stateFiles;
  }

  /** Call this when the leg states may have changed, or a write to the state directory has failed. */
  check(): void {
    if (this.isStopped) return;
    if (this.device.recordWriter.writeError) this.schedule();
    if (this.stateFiles === null) return;
    // The calls fail if the device has stopped.
    const committed = this.device.runner.call('wait-for-commit', null).catch(() => undefined);
    committed.then(() => (this.isStopped ? null : this.updateCopy())).catch(() => undefined);
  }

  /** Begins to write both files again if one of them has been deleted or replaced. */
  async verifyFiles(): Promise<void> {
    const { name, log, recordWriter } = this.device;
    if (this.timer !== undefined) return;
    const isLost = (await recordWriter.isFileLost()) || (await this.isStateFileLost());
    if (!isLost || this.isStopped) return;
    log.warn(
      { device: name },
      'the device record or the mirror state file is missing or has been changed; writing it again',
    );
    this.schedule(0);
  }

  stop(): void {
    this.isStopped = true;
    clearTimeout(this.timer);
  }

  /**
   * Lets the mirror continue without its state file, because a hung write to that file would keep the mirror
   * from stopping. Also finds out whether writes of the record hang, so that later ones do not wait.
   */
  abandonStateFile(): Promise<void> {
    const { recordWriter, legManager } = this.device;
    return legManager.runExclusive(async () => {
      this.releaseStateFile();
      // The status reports a failure.
      await recordWriter.waitUnlessHung(recordWriter.save()).catch(() => undefined);
    });
  }

  /** Makes the mirror stop using its state file, without waiting. No change of legs may be in progress. */
  releaseStateFile(): void {
    const { runner, currentLegs } = this.device;
    const { stateFile } = currentLegs;
    currentLegs.stateFile = null;
    // The file is closed when its writes have ended. The call fails if the device has stopped.
    const released = runner.call('release-state-file', null);
    released.then(() => stateFile?.close()).catch(() => undefined);
  }

  /** Updates the copy of the state file. Returns the superblock that the file lacks, or null. */
  async updateCopy(): Promise<CommonSuperblock | null> {
    const { stateFiles } = this;
    const state = stateFiles && (await this.device.runner.call('get-state-file', null));
    if (stateFiles === null || state === null) return null;
    if (state.isCurrent) {
      stateFiles.refreshCopy(state.latest.mirrorUuid);
      return null;
    }
    stateFiles.keepPending(state.latest);
    this.schedule();
    return state.latest;
  }

  private schedule(delayMs = CATCH_UP_MS): void {
    if (this.isStopped) return;
    this.timer ??= setTimeout(() => {
      // The status reports a failure, and `check` then schedules the next attempt.
      const attempt = this.device.legManager.runExclusive(() => this.catchUp());
      void Promise.allSettled([attempt]).then(() => {
        this.timer = undefined;
        this.check();
      });
    }, delayMs).unref();
  }

  private async catchUp(): Promise<void> {
    const { runner, currentLegs, recordWriter, isSuspended } = this.device;
    // This also tests the directory, so that the legs are not written for a hopeless attempt.
    if (!(await recordWriter.waitUnlessHung(recordWriter.saveOrThrow()))) return;
    if (await this.isStateFileLost()) await this.closeStateFile();
    const latest = await this.updateCopy();
    if (latest === null || this.stateFiles === null) return;
    if (currentLegs.stateFile === null) await this.createStateFile(this.stateFiles, latest);
    if (!isSuspended) await runner.call('force-superblock-update', null);
  }

  private async isStateFileLost(): Promise<boolean> {
    const { stateFile } = this.device.currentLegs;
    return (
      this.stateFiles !== null && stateFile !== null && hasLeftPath(stateFile.fd, stateFile.name)
    );
  }

  private async closeStateFile(): Promise<void> {
    await this.device.runner.call('release-state-file', null);
    await this.device.currentLegs.closeStateFile();
  }

  /** Gives a mirror that has no open state file a new one. A failure appears in the status. */
  private async createStateFile(stateFiles: StateFileDir, latest: CommonSuperblock): Promise<void> {
    const { runner, currentLegs } = this.device;
    try {
      await stateFiles.create(latest);
      currentLegs.stateFile = await stateFiles.open(latest.mirrorUuid, currentLegs.loop);
    } catch (error) {
      currentLegs.stateFileError = await stateFiles.diagnoseOpenFailure(latest.mirrorUuid);
      throw error;
    }
    currentLegs.stateFile.timeouts = currentLegs.timeouts;
    await runner.call('set-state-file', currentLegs.stateFileHandle);
    currentLegs.stateFileError = null;
  }
}
