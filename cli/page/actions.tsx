/**
 * The action buttons of dmiod's Cockpit web page, for devices and for legs (the copies of a RAID 1
 * mirror's data). Each button opens a dialog that shows a `dmio` command line, and runs that
 * command when the user confirms.
 */
import { useEffect, useRef, useState } from 'preact/hooks';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';
import { runDmio } from './cockpit.ts';

/**
 * An input in an action's dialog. A field with an `option` is a checkbox that adds that option to
 * the command. Any other field is a text box, with `example` as the placeholder, whose content is
 * added as one argument.
 */
interface Field {
  readonly label: string;
  readonly example?: string;
  readonly option?: string;
}

interface Action {
  readonly title: string;
  /** Explains the effect of the action in the dialog. */
  readonly description: string;
  /** The arguments of `dmio`, to which the values of the fields are appended. */
  readonly args: readonly string[];
  readonly fields?: readonly Field[];
}

const CREATE = { label: 'Create the file if it does not exist', option: '--create' };
const FORCE = { label: 'Overwrite existing data on the leg', option: '--force' };
const NEW_LEG = { label: 'File, block device or NBD URI', example: '/dev/sdc' };

/** Returns the actions for a device: add a leg, scrub, grow, and either attach or detach. */
export function getDeviceActions({ name, attached }: DeviceStatus): readonly Action[] {
  return [
    {
      title: 'Add a leg',
      description: 'A full resync copies the data to the new leg. The mirror stays online.',
      args: ['leg', 'add', name],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    {
      title: 'Scrub',
      description:
        'Reads and compares all in-sync legs. Client I/O has priority, so a scrub can take hours.',
      args: ['scrub', name, '--background'],
      fields: [{ label: 'Repair mismatches', option: '--repair' }],
    },
    {
      title: 'Grow',
      description:
        'Grows the device into unused space on its legs. Then grow the filesystem with resize2fs or xfs_growfs.',
      args: ['resize', name],
      fields: [{ label: 'New size (leave empty for the maximum)', example: '+10G' }],
    },
    attached.length === 0
      ? {
          title: 'Attach',
          description:
            'Makes the device available on this host as /dev/nbdN. It stays attached when dmiod restarts.',
          args: ['attach', name],
        }
      : {
          title: 'Detach',
          description: `Disconnects ${attached.join(', ')}. Unmount any filesystems first.`,
          args: ['detach', name],
        },
  ];
}

/**
 * Returns the actions for a leg of the named device. Every leg can be replaced. A leg that is in
 * sync or resyncing can also be marked as failed, and any other leg can be re-added.
 */
export function getLegActions(device: string, { leg, state }: LegStatus): readonly Action[] {
  const isActive = state === 'in-sync' || state === 'resyncing';
  return [
    {
      title: 'Replace',
      description: `Resyncs the new leg and then removes ${leg} from the mirror.`,
      args: ['leg', 'replace', device, leg],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    isActive
      ? {
          title: 'Mark as failed',
          description: `The mirror stops reading from and writing to ${leg} until you re-add the leg.`,
          args: ['leg', 'fail', device, leg],
        }
      : {
          title: 'Re-add',
          description: `Returns ${leg} to the mirror and resyncs the regions that are out of sync.`,
          args: ['leg', 're-add', device, leg],
          fields: [CREATE, FORCE],
        },
  ];
}

interface ActionsProps {
  readonly actions: readonly Action[];
  /**
   * The device or leg that the actions apply to. Screen readers announce this name with each
   * button.
   */
  readonly subject: string;
}

/** Renders a button for each action, and the dialog of the selected action. */
export function Actions({ actions, subject }: ActionsProps) {
  const [selected, setSelected] = useState<Action | null>(null);
  return (
    <span class="actions">
      {actions.map((action) => (
        <button
          key={action.title}
          type="button"
          aria-label={`${action.title}: ${subject}`}
          onClick={() => setSelected(action)}
        >
          {action.title}
        </button>
      ))}
      {selected !== null && <ActionDialog action={selected} close={() => setSelected(null)} />}
    </span>
  );
}

/**
 * Renders a modal dialog with the action's fields and the resulting command line. The dialog closes
 * if the command succeeds, and shows the error otherwise.
 */
function ActionDialog({ action, close }: { readonly action: Action; readonly close: () => void }) {
  const { title, description, fields = [] } = action;
  const dialog = useRef<HTMLDialogElement>(null);
  const [answers, setAnswers] = useState<Readonly<Record<string, string>>>({});
  const [errorMessage, setErrorMessage] = useState<string | null>(null);
  const [isRunning, setRunning] = useState(false);
  useEffect(() => dialog.current?.showModal(), []);
  const answered = fields.map(({ label }) => answers[label] ?? '');
  const args = [...action.args, ...answered.filter((answer) => answer !== '')];
  const run = async (): Promise<void> => {
    setRunning(true);
    setErrorMessage(null);
    try {
      await runDmio(args);
      close();
    } catch (error) {
      setErrorMessage(error instanceof Error ? error.message : String(error));
      setRunning(false);
    }
  };
  return (
    <dialog ref={dialog} onClose={close} aria-labelledby="title">
      <form
        onSubmit={(event) => {
          event.preventDefault();
          void run();
        }}
      >
        <h3 id="title">{title}</h3>
        <p>{description}</p>
        {fields.map((field) => (
          <FieldInput
            key={field.label}
            field={field}
            onChange={(text) => setAnswers((before) => ({ ...before, [field.label]: text }))}
          />
        ))}
        <p>
          <code>{['dmio', ...args.map(shellQuote)].join(' ')}</code>
        </p>
        <p role="alert" class="error">
          {errorMessage}
        </p>
        <button type="submit" class="go" disabled={isRunning}>
          {title}
        </button>{' '}
        <button type="button" onClick={() => dialog.current?.close()}>
          Cancel
        </button>
      </form>
    </dialog>
  );
}

interface FieldInputProps {
  readonly field: Field;
  readonly onChange: (text: string) => void;
}

/**
 * Renders a text box or a checkbox. `onChange` receives the argument to add to the command, or an
 * empty string for none.
 */
function FieldInput({ field: { label, example, option }, onChange }: FieldInputProps) {
  if (option === undefined) {
    return (
      <label>
        {label}
        <input
          placeholder={example}
          onInput={({ currentTarget }) => onChange(currentTarget.value)}
        />
      </label>
    );
  }
  return (
    <label class="check">
      <input
        type="checkbox"
        onChange={({ currentTarget }) => onChange(currentTarget.checked ? option : '')}
      />
      {label}
    </label>
  );
}
