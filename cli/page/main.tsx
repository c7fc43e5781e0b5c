/**
 * The entry point of dmiod's page in Cockpit, the web console for Linux servers. The page lists all
 * devices of the RAID 1 daemon, and one device can be open, which shows its details above the list.
 *
 * A visible tab polls the daemon once per second.
 */
import { useEffect, useRef, useState } from 'react';
import { createRoot } from 'react-dom/client';
import { pluralize } from '../../core/base/units.ts';
import { percentDecode } from '../../core/base/utf8.ts';
import { formatAdvice } from '../../core/control/device-text.ts';
import { formatHeadline, needsAttention } from '../../core/control/redundancy.ts';
import type { DeviceDetails, DeviceStatus } from '../../core/control/status.ts';
import { formatHealthLines, startSentence } from '../format/health.ts';
import { plainText } from '../format/text.ts';
import { CREATE_MIRROR, getRemedyActions } from './actions.ts';
import { CockpitClient } from './cockpit.ts';
import {
  DeviceList,
  Connecting,
  NoDevices,
  NotConnected,
  type ConnectionError,
} from './device-list.tsx';
import { Device } from './device.tsx';
import { Actions, DialogHost } from './dialog.tsx';
import { Alert, Breadcrumb, BreadcrumbItem, Card, Flex, Grid, Title } from './patternfly.ts';
import { getDeviceSeverity, type Severity } from './severity.ts';
import { followTheme } from './theme.ts';
import { getErrorMessage } from '../../core/control/error.ts';

function HealthAlert({ device }: { readonly device: DeviceStatus }) {
  return (
    <Alert
      isInline
      variant={getDeviceSeverity(device)}
      component="p"
      title={`${formatHeadline(device)}.`}
    >
      {device.conditions.map((condition, i) => (
        <div key={i} data-condition={condition.code}>
          <p>
            {startSentence(
              condition.remedy !== undefined || condition.severity === 'info'
                ? `${condition.message}.`
                : formatAdvice(condition),
            )}
          </p>
          {condition.remedy !== undefined && (
            <Actions
              actions={getRemedyActions(device, condition)}
              subject={device.name}
              size="sm"
            />
          )}
        </div>
      ))}
      {device.labelAdvice && <p>{startSentence(formatAdvice(device.labelAdvice))}</p>}
    </Alert>
  );
}

interface Overview {
  /** The status of all devices, or null if the daemon has not answered. */
  readonly devices: readonly DeviceStatus[] | null;
  /** The region map, I/O history, snapshots and events of the open device. */
  readonly details: readonly DeviceDetails[];
  /** The reason why the last poll failed, or null if the poll succeeded. */
  readonly connectionError: ConnectionError | null;
}

/** Limits the alerts, so that a disk that many mirrors share does not fill the page when it fails. */
const MAX_ALERTS = 4;
const WORST_FIRST: readonly Severity[] = ['danger', 'warning', 'info', 'success'];

const POLL_INTERVAL_MS = 1000;
/** How long the page shows the previous state while it waits for the daemon's reply. */
const REPLY_TIMEOUT_SECONDS = 10;
const NOT_RESPONDING: Overview = {
  devices: null,
  details: [],
  connectionError: {
    problem: 'timeout',
    message: `no reply within ${REPLY_TIMEOUT_SECONDS} seconds`,
  },
};

const daemon = new CockpitClient();
let pendingOverview: Promise<Overview> | null = null;

/**
 * Polls the daemon whenever the tab is visible, and calls `onChange` if the result differs from the last.
 * A failed poll has no devices, because an outdated "healthy" would mislead.
 */
async function pollWhileVisible(
  getOpen: () => string[],
  onChange: (overview: Overview) => void,
): Promise<never> {
  let lastJson = '';
  for (;;) {
    while (document.hidden)
      await new Promise((done) =>
        document.addEventListener('visibilitychange', done, { once: true }),
      );
    const overview = await pollDaemon(getOpen());
    const json = JSON.stringify(overview);
    if (json !== lastJson)
      onChange({ ...overview, devices: overview.devices?.map(reuseIfUnchanged) ?? null });
    lastJson = json;
    await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
  }
}

/**
 * Returns the result of `fetchOverview`, or NOT_RESPONDING if the reply is overdue. The next poll then
 * waits for the same reply, so that requests do not pile up in a daemon that hangs.
 */
async function pollDaemon(open: string[]): Promise<Overview> {
  pendingOverview ??= fetchOverview(open);
  const timeout = new Promise<Overview>((resolve) => {
    setTimeout(resolve, REPLY_TIMEOUT_SECONDS * 1000, NOT_RESPONDING);
  });
  const overview = await Promise.race([pendingOverview, timeout]);
  if (overview !== NOT_RESPONDING) pendingOverview = null;
  return overview;
}

async function fetchOverview(open: string[]): Promise<Overview> {
  try {
    return { ...(await daemon.call('overview', { open })), connectionError: null };
  } catch (error) {
    const message = getErrorMessage(error);
    return {
      devices: null,
      details: [],
      connectionError: { problem: daemon.closeProblem, message },
    };
  }
}

/**
 * Returns the device name in the URL fragment (`#/NAME`), or null if the fragment is malformed. The
 * open device is kept in the URL so that users can share a link to the device.
 */
function getDeviceFromUrl(): string | null {
  return percentDecode(location.hash.replace(/^#\/?/, '')) ?? null;
}

function Page() {
  const [overview, setOverview] = useState<Overview>({
    devices: null,
    details: [],
    connectionError: null,
  });
  const [urlDevice, setUrlDevice] = useState(getDeviceFromUrl);
  const { devices, details, connectionError } = overview;
  const open = devices?.find(({ name }) => name === urlDevice || devices.length === 1);
  const others = devices?.filter((device) => device !== open) ?? [];
  const openNames = useRef<string[]>([]);
  useEffect(() => {
    openNames.current = open === undefined ? [] : [open.name];
  }, [open]);
  useEffect(() => {
    void pollWhileVisible(() => openNames.current, setOverview);
    addEventListener('hashchange', () => {
      setUrlDevice(getDeviceFromUrl());
      scrollTo(0, 0);
    });
  }, []);
  const hasDevices = devices !== null && devices.length > 0;
  return (
    <Grid hasGutter component="div" role="main" className="page">
      {open !== undefined && others.length > 0 && (
        <Breadcrumb>
          <BreadcrumbItem to="#/">All devices</BreadcrumbItem>
          <BreadcrumbItem isActive>{open.name}</BreadcrumbItem>
        </Breadcrumb>
      )}
      <Flex
        justifyContent={{ default: 'justifyContentSpaceBetween' }}
        alignItems={{ default: 'alignItemsCenter' }}
      >
        <Title headingLevel="h1">Mirrors</Title>
        {hasDevices && <Actions actions={[CREATE_MIRROR]} variant="primary" />}
      </Flex>
      <Grid role="status" className="alerts">
        {hasDevices ? (
          <HealthAlerts devices={devices} open={open} />
        ) : (
          <Card>
            {connectionError !== null && <NotConnected error={connectionError} />}
            {connectionError === null && (devices === null ? <Connecting /> : <NoDevices />)}
          </Card>
        )}
      </Grid>
      {open !== undefined && (
        <Device
          key={open.name}
          device={open}
          details={details.find(({ name }) => name === open.name) ?? null}
        />
      )}
      {others.length > 0 && (
        <DeviceList title={open === undefined ? 'Devices' : 'Other devices'} devices={others} />
      )}
    </Grid>
  );
}

interface HealthAlertsProps {
  readonly devices: readonly DeviceStatus[];
  readonly open: DeviceStatus | undefined;
}

function HealthAlerts({ devices, open }: HealthAlertsProps) {
  const rank = (device: DeviceStatus) =>
    device === open ? -1 : WORST_FIRST.indexOf(getDeviceSeverity(device));
  const troubled = devices.filter(needsAttention).sort((a, b) => rank(a) - rank(b));
  if (troubled.length === 0) {
    return (
      <Alert
        isInline
        variant="success"
        component="p"
        title={formatHealthLines(devices).map(plainText).join(' ')}
      />
    );
  }
  return (
    <>
      {troubled.slice(0, MAX_ALERTS).map((device) => (
        <HealthAlert key={device.name} device={device} />
      ))}
      {troubled.length > MAX_ALERTS && (
        <p>
          The table shows {pluralize(troubled.length - MAX_ALERTS, 'more device')} in need of
          attention.
        </p>
      )}
    </>
  );
}

const deviceCache = new Map<string, { readonly text: string; readonly device: DeviceStatus }>();

/**
 * Returns the cached status object of a device if the content is unchanged, and otherwise caches
 * and returns `device`. The memoized rows of `DeviceList` compare props by identity, so a change to
 * one of 200 devices renders only that device again.
 */
function reuseIfUnchanged(device: DeviceStatus): DeviceStatus {
  const text = JSON.stringify(device);
  const before = deviceCache.get(device.name);
  if (before?.text === text) return before.device;
  deviceCache.set(device.name, { text, device });
  return device;
}

followTheme();
const root = document.getElementById('page');
if (root !== null) {
  createRoot(root).render(
    <DialogHost>
      <Page />
    </DialogHost>,
  );
}
