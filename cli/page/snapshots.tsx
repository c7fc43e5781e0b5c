/* The card with a mirror's snapshots and bookmarks on the Cockpit page (see docs/tasks/snapshots.md). */
import { useState } from 'react';
import { formatBytes } from '../../core/base/units.ts';
import type { CheckpointInfo, SnapshotSummary } from '../../core/control/snapshots.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import {
  formatKind,
  formatSnapshotSummary,
  formatUsage,
  isInternalBookmark,
} from '../format/snapshots.ts';
import { getAcknowledgeAction, getCheckpointActions, getSnapshotAction } from './actions.ts';
import { Actions } from './dialog.tsx';
import { capitalize, Section, Time } from './parts.tsx';
import {
  Alert,
  Button,
  CardBody,
  EmptyState,
  EmptyStateBody,
  Progress,
  Stack,
  Table,
  Tbody,
  Td,
  Th,
  Thead,
  Tr,
} from './patternfly.ts';

/** The number of rows that the table shows until the user asks for all. */
const COLLAPSED_ROWS = 8;

interface SnapshotsProps {
  readonly device: DeviceStatus;
  /** Oldest first. */
  readonly checkpoints: readonly CheckpointInfo[];
}

/**
 * Renders the usage of the snapshot store, and the snapshots and bookmarks, newest first. Internal
 * bookmarks appear only when the user asks for all rows.
 */
export function Snapshots({ device, checkpoints }: SnapshotsProps) {
  const { name, snapshots } = device;
  const [isExpanded, setExpanded] = useState(false);
  const collapsed = checkpoints
    .filter((entry) => !isInternalBookmark(entry))
    .slice(-COLLAPSED_ROWS);
  const shown = (isExpanded ? checkpoints : collapsed).toReversed();
  const acknowledge = (snapshots?.dropped.length ?? 0) > 0 ? [getAcknowledgeAction(name)] : [];
  if (device.state === 'starting')
    return (
      <Section title="Snapshots">
        <CardBody>Loading</CardBody>
      </Section>
    );
  return (
    <Section
      title="Snapshots"
      actions={<Actions actions={[getSnapshotAction(device), ...acknowledge]} subject={name} />}
    >
      {snapshots !== null && <StoreUsage summary={snapshots} />}
      {shown.length === 0 ? (
        <CardBody>
          <EmptyState variant="xs" titleText="No snapshots" headingLevel="h3">
            <EmptyStateBody>
              A snapshot preserves the current content, so that you can read it or roll back to it
              later.
            </EmptyStateBody>
          </EmptyState>
        </CardBody>
      ) : (
        <CheckpointTable device={device} checkpoints={shown} />
      )}
      {checkpoints.length > collapsed.length && (
        <CardBody>
          <Button variant="link" isInline onClick={() => setExpanded(!isExpanded)}>
            {isExpanded ? 'Show fewer' : `Show all ${checkpoints.length}`}
          </Button>
        </CardBody>
      )}
    </Section>
  );
}

function StoreUsage({ summary }: { readonly summary: SnapshotSummary }) {
  const { usedBytes, capacityBytes, dropped, pending } = summary;
  const usage = formatUsage(summary);
  return (
    <CardBody>
      <Stack hasGutter>
        {(dropped.length > 0 || pending !== null) && (
          <Alert isInline variant="warning" component="p" title={formatSnapshotSummary(summary)} />
        )}
        <Progress
          size="sm"
          title="Snapshot space"
          value={usedBytes}
          max={capacityBytes}
          label={usage}
          valueText={usage}
        />
      </Stack>
    </CardBody>
  );
}

function CheckpointTable({ device, checkpoints }: SnapshotsProps) {
  return (
    <Table variant="compact" aria-label="Snapshots">
      <Thead>
        <Tr>
          <Th>Name</Th>
          <Th>Type</Th>
          <Th>Created</Th>
          <Th>Space used</Th>
          <Th screenReaderText="Actions" />
        </Tr>
      </Thead>
      <Tbody>
        {checkpoints.map((entry) => (
          <Tr key={entry.id} data-snapshot={entry.name} data-kind={entry.kind}>
            <Td dataLabel="Name">{entry.name}</Td>
            <Td dataLabel="Type">{capitalize(formatKind(entry))}</Td>
            <Td dataLabel="Created">
              <Time at={entry.timeMs} />
            </Td>
            <Td dataLabel="Space used">
              {entry.kind === 'snapshot' ? formatBytes(entry.usedBytes) : '-'}
            </Td>
            <Td className="row-actions">
              <Actions
                actions={getCheckpointActions(device.name, entry)}
                subject={entry.name}
                size="sm"
              />
            </Td>
          </Tr>
        ))}
      </Tbody>
    </Table>
  );
}
