/**
 * The cards that dmiod's Cockpit page shows for the open device: a summary, the legs, the I/O
 * charts, the snapshots, the options and the recent events.
 */
import { formatBytes } from '../../core/base/units.ts';
import type {
  DeviceDetails,
  DeviceStatus,
  EventStatus,
  ResyncStatus,
  ScrubStatus,
} from '../../core/control/status.ts';
import { formatScrubSummary } from '../format/scrub-resync.ts';
import { formatCoverage, formatProgressParts } from '../format/text.ts';
import { getDeviceActions, getOptionsAction } from './actions.ts';
import { Charts } from './chart.tsx';
import { Actions } from './dialog.tsx';
import { Legs } from './legs.tsx';
import { RegionMap } from './map.tsx';
import { formatOptionValue, getOptionLabel, listDeviceOptions } from './options.ts';
import { capitalize, Fact, HealthLabel, Path, Section, Time } from './parts.tsx';
import {
  CardBody,
  DescriptionList,
  Grid,
  GridItem,
  Progress,
  Stack,
  Table,
  Tbody,
  Td,
  Tr,
} from './patternfly.ts';
import { getDeviceSeverity } from './severity.ts';
import { Snapshots } from './snapshots.tsx';
import { Transfers } from './transfers.tsx';

interface DeviceProps {
  readonly device: DeviceStatus;
  /** Null until the daemon has sent the details. */
  readonly details: DeviceDetails | null;
}

/** Renders all cards of a device. A card is omitted if the daemon has no data for it. */
export function Device({ device, details }: DeviceProps) {
  const { name, state, legs } = device;
  const { map = null, history = null, checkpoints = null, events = [] } = details ?? {};
  return (
    <Grid hasGutter component="section" data-device={name} data-state={state} aria-label={name}>
      <Summary device={device} map={map} />
      {legs.length > 0 && <Legs device={device} />}
      {history !== null && <Charts history={history} />}
      {legs.length > 0 && checkpoints !== null && (
        <Snapshots device={device} checkpoints={checkpoints} />
      )}
      <GridItem lg={5}>
        <Options device={device} />
      </GridItem>
      <GridItem lg={7}>
        <Events events={events} />
      </GridItem>
    </Grid>
  );
}

function Summary({ device, map }: { readonly device: DeviceStatus; readonly map: string | null }) {
  const {
    name,
    sizeBytes,
    uri,
    connections,
    attached,
    mounts,
    checksumCoverage,
    scrub,
    transfers,
  } = device;
  const places = [...attached, ...mounts.map(({ path }) => path)];
  const isMirror = device.legs.length > 0;
  const noCoverage = device.options.checksums === 'on' ? 'On' : 'Off';
  return (
    <Section
      title={name}
      label={<HealthLabel device={device} />}
      actions={<Actions actions={getDeviceActions(device)} subject={name} />}
    >
      <CardBody>
        <Stack hasGutter>
          <DescriptionList isCompact className="facts">
            <Fact term="Size">{sizeBytes === null ? 'Unknown' : formatBytes(sizeBytes)}</Fact>
            <Fact term="Attached as">
              {places.length === 0 ? 'Not attached' : <Path path={places.join(', ')} />}
            </Fact>
            <Fact term="NBD connections">{connections}</Fact>
            {isMirror && (
              <Fact term="Checksums">
                {checksumCoverage === null
                  ? noCoverage
                  : capitalize(formatCoverage(checksumCoverage))}
              </Fact>
            )}
            {isMirror && (
              <Fact term="Last scrub">
                <LastScrub scrub={scrub} />
              </Fact>
            )}
            <Fact term="Last backup">
              <Transfers transfers={transfers} kind="backup" hasDetails />
            </Fact>
            {transfers.some(({ kind }) => kind === 'replication') && (
              <Fact term="Last replication">
                <Transfers transfers={transfers} kind="replication" hasDetails />
              </Fact>
            )}
            {uri !== null && (
              <Fact term="NBD URI" className="wide">
                <Path path={uri} />
              </Fact>
            )}
          </DescriptionList>
          <Tasks device={device} />
          {map !== null && <RegionMap map={map} severity={getDeviceSeverity(device)} />}
        </Stack>
      </CardBody>
    </Section>
  );
}

function Tasks({ device }: { readonly device: DeviceStatus }) {
  const { resync, zeroing, scrub } = device;
  const resyncTitle = resync?.paused === true ? 'Paused resync' : 'Resync';
  return (
    <>
      {resync !== null && <TaskProgress title={resyncTitle} progress={resync} device={device} />}
      {zeroing !== undefined && (
        <TaskProgress title="Zeroing of unused space" progress={zeroing} device={device} />
      )}
      {scrub?.state === 'running' && (
        <TaskProgress title="Scrub" progress={scrub} device={device} />
      )}
    </>
  );
}

function LastScrub({ scrub }: { readonly scrub: ScrubStatus | null }) {
  if (scrub === null) return 'None';
  return (
    <>
      {scrub.atMs !== null && <Time at={scrub.atMs} />}
      <div className="subtle">
        {scrub.state === 'running' ? 'Running now' : capitalize(formatScrubSummary(scrub))}
      </div>
    </>
  );
}

interface TaskProgressProps {
  readonly title: string;
  readonly progress: ResyncStatus | ScrubStatus;
  readonly device: DeviceStatus;
}

function TaskProgress({ title, progress, device }: TaskProgressProps) {
  // Drop the first part, a text progress bar for terminals.
  const [, percent = '', ...amounts] = formatProgressParts(progress);
  const includesStore = device.snapshots !== null && progress.totalBytes > (device.sizeBytes ?? 0);
  const note = includesStore ? ' of the data and the snapshot space' : '';
  return (
    <Progress
      size="sm"
      title={`${title}${note}: ${amounts.join(', ')}`}
      value={progress.doneBytes}
      max={Math.max(1, progress.totalBytes)}
      label={percent}
      valueText={percent}
    />
  );
}

function Options({ device }: { readonly device: DeviceStatus }) {
  const action = getOptionsAction(device);
  return (
    <Section
      title="Options"
      actions={action.fields?.length !== 0 && <Actions actions={[action]} subject={device.name} />}
    >
      <CardBody>
        <DescriptionList isCompact isHorizontal termWidth="16ch">
          {listDeviceOptions(device).map((option) => (
            <Fact key={option.key} term={getOptionLabel(option)}>
              {formatOptionValue(option, device.options)}
            </Fact>
          ))}
        </DescriptionList>
      </CardBody>
    </Section>
  );
}

function Events({ events }: { readonly events: readonly EventStatus[] }) {
  return (
    <Section title="Events">
      {events.length === 0 ? (
        <CardBody className="subtle">No events since dmiod was started.</CardBody>
      ) : (
        <div className="events" tabIndex={0} role="group" aria-label="Events">
          <Table variant="compact" aria-label="Events">
            <Tbody>
              {events.toReversed().map(({ seq, time, message }) => (
                <Tr key={seq}>
                  <Td modifier="fitContent">
                    <Time at={time} />
                  </Td>
                  <Td>{message}</Td>
                </Tr>
              ))}
            </Tbody>
          </Table>
        </div>
      )}
    </Section>
  );
}
