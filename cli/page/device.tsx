/**
 * The section for one device on dmiod's Cockpit web page. The section always shows the device's
 * state and legs (the copies of a RAID 1 mirror's data). A section that is open (expanded) also
 * shows action buttons and details.
 */
import type { ComponentChildren } from 'preact';
import { memo } from 'preact/compat';
import { formatBytes } from '../../core/base/units.ts';
import type {
  DeviceDetails,
  DeviceStatus,
  LegStatus,
  ResyncStatus,
} from '../../core/control/status.ts';
import { formatLatency } from '../format/stats.ts';
import { formatHealth } from '../format/health.ts';
import { sortByIndex, formatCoverage, formatProgressParts } from '../format/text.ts';
import { Actions, getLegActions } from './actions.tsx';
import { Details } from './details.tsx';

interface DeviceProps {
  readonly device: DeviceStatus;
  readonly isOpen: boolean;
  /**
   * The details to display in the device's section, or null if the section is not open or the
   * details have not arrived yet.
   */
  readonly details: DeviceDetails | null;
  /**
   * True if the top of the page already shows this device's health summary, so that the section
   * omits the summary.
   */
  readonly isHealthShownAbove: boolean;
}

/**
 * Renders a device's section. The component is memoized, so that only sections with changed props
 * are rendered again.
 */
export const Device = memo(DeviceSection);

/**
 * Renders the device's name, state, size, resync progress and legs. The name is a link that opens
 * or closes the section. An open section also has the health summary, the action buttons and the
 * details.
 */
function DeviceSection({ device, isOpen, details, isHealthShownAbove }: DeviceProps) {
  const { name, state, sizeBytes, legs, resync, checksumCoverage } = device;
  const address = `#/${encodeURIComponent(name)}`;
  return (
    <section data-device={name} data-state={state} aria-label={name}>
      <header>
        <h2>
          <a href={isOpen ? '#/' : address} aria-expanded={isOpen}>
            {name}
          </a>
        </h2>
        <span class={`state ${state}`}>{state}</span>
        {sizeBytes !== null && <span>{formatBytes(sizeBytes)}</span>}
        {checksumCoverage !== null && (
          <span>{`checksums ${formatCoverage(checksumCoverage)}`}</span>
        )}
        {resync !== null && <Progress of={resync} />}
      </header>
      {isOpen && !isHealthShownAbove && <p>{formatHealth(device)}</p>}
      <ul class="legs">
        {sortByIndex(legs).map((leg) => (
          <Leg key={leg.index} leg={leg}>
            {isOpen && <Actions actions={getLegActions(name, leg)} subject={leg.leg} />}
          </Leg>
        ))}
      </ul>
      {isOpen && <Details device={device} details={details} />}
    </section>
  );
}

interface LegProps {
  readonly leg: LegStatus;
  readonly children: ComponentChildren;
}

/**
 * Renders the row of one leg: its state, path and index, and any read latency, out-of-sync amount
 * and explanation of the state. `children` holds the leg's action buttons.
 */
function Leg({ leg, children }: LegProps) {
  const { index, state, readLatencyUs, outOfSyncBytes, reason, note, replaces } = leg;
  const details = [
    replaces === null ? null : `replaces ${replaces}`,
    readLatencyUs === null ? null : `read latency ${formatLatency(readLatencyUs)}`,
    outOfSyncBytes === null || outOfSyncBytes === 0
      ? null
      : `${formatBytes(outOfSyncBytes)} out of sync`,
    reason,
    note,
  ];
  return (
    <li data-leg={leg.leg} data-state={state}>
      <div>
        <span class={`state ${state}`}>{state}</span> <span class="path">{leg.leg}</span>{' '}
        <span class="facts">
          {`leg ${index}`}
          {details.filter((fact) => fact !== null).map((fact) => `, ${fact}`)}
        </span>
      </div>
      {children}
    </li>
  );
}

interface ProgressProps {
  readonly of: ResyncStatus;
}

/** Renders the progress of a resync. */
function Progress({ of }: ProgressProps) {
  // Drop the first part, a text progress bar for terminals.
  const [, ...parts] = formatProgressParts(of);
  const label = [...parts, ...(of.paused ? ['paused'] : [])].join('  ');
  return (
    <span class="progress">
      <progress max={of.totalBytes} value={of.doneBytes} aria-label="resync" /> {label}
    </span>
  );
}
