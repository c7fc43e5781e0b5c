/** What can be done about a device. Each is a command of `dmio`, which is shown before it is run. */
import { useEffect, useRef, useState } from 'preact/hooks';
import { shellWord } from '../../core/control/shell-quote.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';
import { dmio } from './cockpit.ts';

/** What is asked before: a text, or a word that may be added to the command. */
interface Field {
  readonly label: string;
  readonly example?: string;
  readonly option?: string;
}

interface Action {
  readonly title: string;
  /** What happens then. */
  readonly explains: string;
  readonly words: readonly string[];
  readonly fields?: readonly Field[];
}

const CREATE = { label: 'Create the file if it does not exist', option: '--create' };
const FORCE = { label: 'Overwrite existing data on the leg', option: '--force' };
const NEW_LEG = { label: 'File, block device or NBD URI', example: '/dev/sdc' };

export function actionsOfDevice({ name, attached }: DeviceStatus): readonly Action[] {
  return [
    {
      title: 'Add a leg',
      explains: 'A full resync copies the data to the new leg. The mirror stays online.',
      words: ['leg', 'add', name],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    {
      title: 'Scrub',
      explains:
        'Reads and compares all in-sync legs. Client I/O has priority, so a scrub can take hours.',
      words: ['scrub', name, '--background'],
      fields: [{ label: 'Repair mismatches', option: '--repair' }],
    },
    {
      title: 'Grow',
      explains:
        'Grows the device into unused space on its legs. Then grow the filesystem with resize2fs or xfs_growfs.',
      words: ['resize', name],
      fields: [{ label: 'New size (leave empty for the maximum)', example: '+10G' }],
    },
    attached.length === 0
      ? {
          title: 'Attach',
          explains:
            'Makes the device available on this host as /dev/nbdN. It stays attached when dmiod restarts.',
          words: ['attach', name],
        }
      : {
          title: 'Detach',
          explains: `Disconnects ${attached.join(', ')}. Unmount any filesystems first.`,
          words: ['detach', name],
        },
  ];
}

export function actionsOfLeg(device: string, { leg, state }: LegStatus): readonly Action[] {
  const isIn = state === 'in-sync' || state === 'resyncing';
  return [
    {
      title: 'Replace',
      explains: `Resyncs the new leg and then removes ${leg} from the mirror.`,
      words: ['leg', 'replace', device, leg],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    isIn
      ? {
          title: 'Mark as failed',
          explains: `The mirror stops reading from and writing to ${leg} until you re-add the leg.`,
          words: ['leg', 'fail', device, leg],
        }
      : {
          title: 'Re-add',
          explains: `Returns ${leg} to the mirror and resyncs the regions that are out of sync.`,
          words: ['leg', 're-add', device, leg],
          fields: [CREATE, FORCE],
        },
  ];
}

interface ActionsProps {
  readonly actions: readonly Action[];
  /** What they are done to, for who hears the page. */
  readonly what: string;
}

export function Actions({ actions, what }: ActionsProps) {
  const [chosen, choose] = useState<Action | null>(null);
  return (
    <span class="actions">
      {actions.map((action) => (
        <button
          key={action.title}
          type="button"
          aria-label={`${action.title}: ${what}`}
          onClick={() => choose(action)}
        >
          {action.title}
        </button>
      ))}
      {chosen !== null && <Ask action={chosen} close={() => choose(null)} />}
    </span>
  );
}

function Ask({ action, close }: { readonly action: Action; readonly close: () => void }) {
  const { title, explains, fields = [] } = action;
  const dialog = useRef<HTMLDialogElement>(null);
  const [answers, setAnswers] = useState<Readonly<Record<string, string>>>({});
  const [said, setSaid] = useState<string | null>(null);
  const [isRunning, setRunning] = useState(false);
  useEffect(() => dialog.current?.showModal(), []);
  const answered = fields.map(({ label }) => answers[label] ?? '');
  const words = [...action.words, ...answered.filter((answer) => answer !== '')];
  const run = async (): Promise<void> => {
    setRunning(true);
    setSaid(null);
    try {
      await dmio(words);
      close();
    } catch (error) {
      setSaid(error instanceof Error ? error.message : String(error));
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
        <p>{explains}</p>
        {fields.map((field) => (
          <Asked
            key={field.label}
            field={field}
            answer={(text) => setAnswers((before) => ({ ...before, [field.label]: text }))}
          />
        ))}
        <p>
          <code>{['dmio', ...words.map(shellWord)].join(' ')}</code>
        </p>
        <p role="alert" class="trouble">
          {said}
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

interface AskedProps {
  readonly field: Field;
  readonly answer: (text: string) => void;
}

function Asked({ field: { label, example, option }, answer }: AskedProps) {
  if (option === undefined) {
    return (
      <label>
        {label}
        <input placeholder={example} onInput={({ currentTarget }) => answer(currentTarget.value)} />
      </label>
    );
  }
  return (
    <label class="check">
      <input
        type="checkbox"
        onChange={({ currentTarget }) => answer(currentTarget.checked ? option : '')}
      />
      {label}
    </label>
  );
}
