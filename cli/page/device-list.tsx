/* The table of devices on the Cockpit page, with one row for each device that is not open. */
import { memo, type ReactNode } from 'react';
import { formatBytes } from '../../core/base/units.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { sortByIndex } from '../format/text.ts';
import { HealthLabel, LegLabel, Path, Section, toDeviceLink } from './parts.tsx';
import {
  Table,
  Tbody,
  Th,
  Thead,
  Tr,
  DisconnectedIcon,
  EmptyState,
  EmptyStateActions,
  EmptyStateBody,
  EmptyStateFooter,
  HddIcon,
  LockIcon,
  Spinner,
} from './patternfly.ts';
import { getDeviceSeverity, getLegSeverity } from './severity.ts';
import { Transfers } from './transfers.tsx';
import { CREATE_MIRROR } from './actions.ts';
import { Actions } from './dialog.tsx';

interface DeviceListProps {
  readonly title: string;
  readonly devices: readonly DeviceStatus[];
}

/** Renders a card with a row for each device. A device's name is the link that opens the device. */
export function DeviceList({ title, devices }: DeviceListProps) {
  return (
    <Section title={title}>
      <Table variant="compact" aria-label={title} className="devices">
        <Thead>
          <Tr>
            <Th>Name</Th>
            <Th>Health</Th>
            <Th>Size</Th>
            <Th>Legs</Th>
            <Th>Snapshots</Th>
            <Th>Last backup</Th>
          </Tr>
        </Thead>
        <Tbody>
          {devices.map((device) => (
            <MemoizedRow key={device.name} device={device} />
          ))}
        </Tbody>
      </Table>
    </Section>
  );
}

const MemoizedRow = memo(Row);

function Row({ device }: { readonly device: DeviceStatus }) {
  const { name, state, sizeBytes, legs, snapshots, transfers } = device;
  const severity = getDeviceSeverity(device);
  return (
    <tr className="pf-v6-c-table__tr" data-device={name} data-state={state}>
      <Cell label="Name">
        <a href={toDeviceLink(name)}>{name}</a>
      </Cell>
      <Cell label="Health">
        <HealthLabel device={device} />
      </Cell>
      <Cell label="Size">{sizeBytes === null ? '-' : formatBytes(sizeBytes)}</Cell>
      <Cell label="Legs">
        {legs.length === 0 && 'Not a mirror'}
        {sortByIndex(legs).map((leg) => (
          <div key={leg.index} data-leg={leg.leg} data-state={leg.state}>
            <Path path={leg.leg} />{' '}
            {getLegSeverity(leg, severity) !== 'success' && (
              <LegLabel leg={leg} device={device} isCompact />
            )}
          </div>
        ))}
      </Cell>
      <Cell label="Snapshots">{snapshots?.count ?? (state === 'starting' ? 'Loading' : 0)}</Cell>
      <Cell label="Last backup">
        <Transfers transfers={transfers} kind="backup" />
      </Cell>
    </tr>
  );
}

/**
 * Renders the markup of PatternFly's `Td`. The component itself measures each cell, which is too
 * slow for hundreds of devices.
 */
function Cell({ label, children }: { readonly label: string; readonly children: ReactNode }) {
  return (
    <td className="pf-v6-c-table__td" data-label={label}>
      <div>{children}</div>
    </td>
  );
}

export interface ConnectionError {
  /** Cockpit's error code, `timeout` if the reply is overdue, or null if the daemon itself replied with an error. */
  readonly problem: string | null;
  readonly message: string;
}

export function Connecting() {
  return <EmptyState titleText="Connecting to dmiod" headingLevel="h2" icon={Spinner} />;
}

/** Explains why the daemon cannot be reached, and what to do. The page keeps trying. */
export function NotConnected({ error }: { readonly error: ConnectionError }) {
  if (error.problem === 'access-denied') {
    return (
      <EmptyState titleText="Administrative access is required" headingLevel="h2" icon={LockIcon}>
        <EmptyStateBody>
          To view and manage mirrors, turn on administrative access at the top of the page.
        </EmptyStateBody>
      </EmptyState>
    );
  }
  const isStopped = error.problem === 'not-found';
  return (
    <EmptyState
      titleText={isStopped ? 'dmiod is not running' : 'Cannot reach dmiod'}
      headingLevel="h2"
      icon={DisconnectedIcon}
    >
      <EmptyStateBody>
        {isStopped
          ? 'To start it, run: '
          : `The request failed (${error.message}). To check the daemon, run: `}
        <code>systemctl {isStopped ? 'start' : 'status'} dmiod</code>
      </EmptyStateBody>
    </EmptyState>
  );
}

/** Invites the user to create the first mirror. */
export function NoDevices() {
  return (
    <EmptyState titleText="No mirrors" headingLevel="h2" icon={HddIcon}>
      <EmptyStateBody>
        A mirror keeps a copy of its data on each of several files, disks or remote machines.
      </EmptyStateBody>
      <EmptyStateFooter>
        <EmptyStateActions>
          <Actions actions={[CREATE_MIRROR]} variant="primary" />
        </EmptyStateActions>
      </EmptyStateFooter>
    </EmptyState>
  );
}
