/** What can be done about a device. Each is a command of `dmio`, which is shown before it is run. */
import { useEffect, useRef, useState } from 'preact/hooks';
import { shellWord } from '../../core/control/shell-word.ts';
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

const CREATE = { label: 'Make the file if it is not there', option: '--create' };
const FORCE = { label: 'Overwrite what is there', option: '--force' };
const NEW_LEG = { label: 'File, disk or server', example: '/dev/sdc' };

export function actionsOfDevice({ name, attached }: DeviceStatus): readonly Action[] {
  return [
    {
      title: 'Add a leg',
      explains: 'It gets all data, and counts when it has it. Clients go on meanwhile.',
      words: ['leg', 'add', name],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    {
      title: 'Scrub',
      explains: 'All legs are read and compared. Clients go first, so it may take hours.',
      words: ['scrub', name, '--background'],
      fields: [{ label: 'Repair what differs', option: '--repair' }],
    },
    {
      title: 'Grow',
      explains:
        'The device takes the room that its legs have. A file system on it does not: run resize2fs or xfs_growfs afterwards.',
      words: ['resize', name],
      fields: [{ label: 'Size, or nothing for all there is', example: '+10G' }],
    },
    attached.length === 0
      ? {
          title: 'Attach',
          explains: 'It becomes a block device of this machine, /dev/nbdN, also after a restart.',
          words: ['attach', name],
        }
      : {
          title: 'Detach',
          explains: `${attached.join(', ')} goes away. What is mounted has to be unmounted first.`,
          words: ['detach', name],
        },
  ];
}

export function actionsOfLeg(device: string, { leg, state }: LegStatus): readonly Action[] {
  const isIn = state === 'in-sync' || state === 'resyncing';
  return [
    {
      title: 'Replace',
      explains: `The new leg gets all data. When it has it, ${leg} leaves.`,
      words: ['leg', 'replace', device, leg],
      fields: [NEW_LEG, CREATE, FORCE],
    },
    isIn
      ? {
          title: 'Take out',
          explains: `${leg} gets no more writes, and stays as it is, until you bring it back.`,
          words: ['leg', 'fail', device, leg],
        }
      : {
          title: 'Bring back',
          explains: `${leg} gets what it has missed, and counts when it has it.`,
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
