/**
 * Brings the mirror state file of a running mirror up to date after a time in which it could not be written.
 *
 * The mirror's I/O thread writes that file itself, in place. While that fails, the latest superblock goes to the
 * state cache (state/cache.ts), so that a restarted daemon still refuses a stale leg. The cache then calls `catchUp`
 * until the file is current again, even if the mirror is idle.
 */
import { ignore } from '../../core/base/expected-errors.ts';
import { isControlError } from '../../core/control/error.ts';
import type { CommonSuperblock } from '../../core/mirror/format/superblock.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import type { Runner } from '../engine/running-device/runner.ts';
import type { DeviceRecordWriter } from '../state/device-record.ts';
import type { StateFileDir } from '../state/mirror-state-files.ts';

interface RunningMirror {
  readonly runner: Runner;
  readonly currentLegs: OpenLegs;
  readonly recordWriter: DeviceRecordWriter;
  readonly isSuspended: boolean;
  readonly legManager: { runExclusive(change: () => Promise<void>): Promise<void> };
}

/** Looks after the state file of one writable mirror. */
export class StateFileKeeper {
  private readonly mirror: RunningMirror;
  private readonly mirrorUuid: string;
  private readonly stateFiles: StateFileDir;
  private isStopped = false;

  constructor(mirror: RunningMirror, mirrorUuid: string, stateFiles: StateFileDir) {
    this.mirror = mirror;
    this.mirrorUuid = mirrorUuid;
    this.stateFiles = stateFiles;
  }

  /** Call this when the leg states may have changed, or a write of the state file has failed. */
  check(): void {
    if (this.isStopped) return;
    // The calls fail if the mirror has stopped.
    const committed = this.mirror.runner
      .call('wait-for-commit', null)
      .catch(ignore(isControlError));
    committed.then(() => (this.isStopped ? null : this.updateCopy())).catch(ignore(isControlError));
  }

  /** Stops the attempts to catch up. `updateCopy` still works. */
  stop(): void {
    if (this.isStopped) return;
    this.isStopped = true;
    this.stateFiles.cancelWrite(this.mirrorUuid);
  }

  /**
   * Makes the mirror continue without its state file, because a hung write to that file would keep the mirror
   * from stopping. Does not wait. No change of legs may be in progress.
   */
  release(): void {
    const { runner, currentLegs } = this.mirror;
    const { stateFile } = currentLegs;
    currentLegs.stateFile = null;
    // The file is closed when its writes have ended. The call fails if the mirror has stopped.
    const released = runner.call('release-state-file', null);
    released.then(() => stateFile?.close()).catch(ignore(isControlError));
  }

  /** Updates the copy of the state file. Returns the latest superblock if the file is out of date, or else null. */
  async updateCopy(): Promise<CommonSuperblock | null> {
    const state = await this.mirror.runner.call('get-state-file', null);
    if (state === null) return null;
    if (state.isCurrent) {
      this.stateFiles.markCurrent(this.mirrorUuid);
      return null;
    }
    const catchUp = () => this.mirror.legManager.runExclusive(() => this.catchUp());
    this.stateFiles.writeLater(state.latest, catchUp);
    if (this.isStopped) this.stateFiles.cancelWrite(this.mirrorUuid);
    return state.latest;
  }

  /** Has the mirror write its state file. Ends with `updateCopy`, which asks for another attempt if one is needed. */
  private async catchUp(): Promise<void> {
    const { runner, currentLegs, recordWriter, isSuspended } = this.mirror;
    // The record tests the directory, so that the legs are not written for a hopeless attempt.
    await recordWriter.save();
    const latest = await this.updateCopy();
    if (latest === null || recordWriter.writeError !== null) return;
    if (currentLegs.stateFile === null) await this.createStateFile(latest);
    if (!isSuspended) await runner.call('force-superblock-update', null);
    await this.updateCopy();
  }

  /** Gives a mirror that has no open state file a new one. A failure appears in the status. */
  private async createStateFile(latest: CommonSuperblock): Promise<void> {
    const { stateFiles, mirrorUuid } = this;
    const { runner, currentLegs } = this.mirror;
    try {
      await stateFiles.create(latest);
      currentLegs.stateFile = await stateFiles.open(mirrorUuid, currentLegs.loop);
    } catch (error) {
      currentLegs.stateFileError = await stateFiles.diagnoseOpenFailure(mirrorUuid);
      throw error;
    }
    currentLegs.stateFile.timeouts = currentLegs.timeouts;
    await runner.call('set-state-file', currentLegs.stateFileHandle);
    currentLegs.stateFileError = null;
  }
}
