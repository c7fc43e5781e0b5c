/* The table of devices on the Cockpit page, with one row for each device that is not open. */
import { memo, type ReactNode } from 'react';
import { formatBytes } from '../../core/base/units.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { sortByIndex } from '../format/text.ts';
import { HealthLabel, LegLabel, Path, Section, toDeviceLink } from './parts.tsx';
import { Table, Tbody, Th, Thead, Tr } from './patternfly.ts';
import { getDeviceSeverity, getLegSeverity } from './severity.ts';
import { Transfers } from './transfers.tsx';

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

/** Renders the row of a device. Only the legs that are not simply in sync get a label. */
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
              <LegLabel leg={leg} deviceSeverity={severity} isCompact />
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
