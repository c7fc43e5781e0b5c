/* What the Cockpit page shows when it has no devices to show. */
import { CREATE_MIRROR } from './actions.ts';
import { Actions } from './dialog.tsx';
import {
  DisconnectedIcon,
  EmptyState,
  EmptyStateActions,
  EmptyStateBody,
  EmptyStateFooter,
  HddIcon,
  LockIcon,
  Spinner,
} from './patternfly.ts';

/** The reason why a poll of the daemon failed. */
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
