/**
 * The buttons and the dialog with which the Cockpit page runs an action (actions.ts). The dialog
 * shows the action's form and the resulting `dmio` command line.
 *
 * The dialog belongs to the page and not to the button that opened it, so that it stays open when a
 * status update removes that button. A command gets `--force` only if the daemon has refused the
 * same command because it would lose data, and the user has then confirmed the overwrite.
 */
import { createContext, useContext, useEffect, useRef, useState, type ReactNode } from 'react';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { toArguments, type Action } from './actions.ts';
import { runDmio } from './cockpit.ts';
import { listUnusedDisks, type Disk } from './disks.ts';
import { FormField, UnusedDisks, type Field } from './fields.tsx';
import { toDeviceLink } from './parts.tsx';
import {
  Alert,
  AlertActionCloseButton,
  AlertGroup,
  Button,
  Checkbox,
  ExpandableSection,
  Flex,
  Form,
  Modal,
  ModalBody,
  ModalFooter,
  ModalHeader,
  Stack,
} from './patternfly.ts';

const OpenDialog = createContext<(action: Action) => void>(() => undefined);

interface ActionsProps {
  readonly actions: readonly Action[];
  /** The device, leg or snapshot that the actions apply to, which screen readers announce. */
  readonly subject?: string;
  readonly variant?: 'primary' | 'secondary';
  readonly size?: 'default' | 'sm';
}

/** Renders a button for each action. */
export function Actions({
  actions,
  subject,
  variant = 'secondary',
  size = 'default',
}: ActionsProps) {
  const openDialog = useContext(OpenDialog);
  return (
    <Flex gap={{ default: 'gapSm' }} className="actions">
      {actions.map((action, i) => (
        // The key is the position, so that a button keeps the focus when its action changes.
        <Button
          key={i}
          variant={variant}
          size={size}
          aria-label={subject === undefined ? action.label : `${action.label}: ${subject}`}
          onClick={() => openDialog(action)}
        >
          {action.label}
        </Button>
      ))}
    </Flex>
  );
}

/** A warning from a command, or the error of a command whose dialog the user has already closed. */
interface Notice {
  readonly title: string;
  readonly text: string;
}

/** Renders the page's content, the open dialog, and any notices until the user dismisses them. */
export function DialogHost({ children }: { readonly children: ReactNode }) {
  const [action, setAction] = useState<Action | null>(null);
  const [notices, setNotices] = useState<readonly Notice[]>([]);
  const notify = (notice: Notice) => setNotices((before) => [...before, notice]);
  const [disks, setDisks] = useState<readonly Disk[]>([]);
  // The disks are listed first, so that the inputs do not change while the user is typing.
  const open = async (next: Action): Promise<void> => {
    try {
      if (next.fields?.some(({ offersDisks }) => offersDisks) === true)
        setDisks(await listUnusedDisks());
    } catch (error) {
      setDisks([]);
      notify({ title: 'Cannot list the unused disks', text: String(error) });
    }
    setAction((shown) => shown ?? next);
  };
  return (
    <OpenDialog value={(next) => void open(next)}>
      {children}
      {action !== null && (
        <UnusedDisks value={disks}>
          <ActionDialog action={action} close={() => setAction(null)} notify={notify} />
        </UnusedDisks>
      )}
      <AlertGroup isToast isLiveRegion hasAnimations={false}>
        {notices.map((notice, i) => (
          <Alert
            key={i}
            variant="warning"
            component="h2"
            title={notice.title}
            actionClose={
              <AlertActionCloseButton onClose={() => setNotices(notices.toSpliced(i, 1))} />
            }
          >
            {notice.text}
          </Alert>
        ))}
      </AlertGroup>
    </OpenDialog>
  );
}

interface DialogProps {
  readonly action: Action;
  readonly close: () => void;
  readonly notify: (notice: Notice) => void;
}

function useActionForm({ action, close, notify }: DialogProps) {
  const { title, fields = [] } = action;
  const [values, setValues] = useState(
    () => new Map(fields.map(({ id, initial = '' }) => [id, initial])),
  );
  const [error, setError] = useState<Error | null>(null);
  const [isForced, setForced] = useState(false);
  const [isRunning, setRunning] = useState(false);
  const [isValidated, setValidated] = useState(false);
  const isClosed = useRef(false);
  useEffect(() => () => void (isClosed.current = true), []);

  const read = (id: string) => values.get(id)?.trim() ?? '';
  const validate = ({ id, validate: check }: Field) => check?.(read(id));
  const isValid = fields.every((field) => validate(field) === undefined);
  const command = action.buildCommand(read);
  const args = command === null || !isValid ? null : toArguments(command, isForced);
  const submit = async (): Promise<void> => {
    setValidated(true);
    if (!isValid) requestAnimationFrame(focusInvalidField);
    if (args === null || isRunning) return;
    setRunning(true);
    try {
      const { result, warnings } = await runDmio(args);
      for (const text of warnings) notify({ title, text });
      action.checkResult?.(result);
      if (isClosed.current) return;
      close();
      if (action.getDeviceToOpen !== undefined)
        location.hash = toDeviceLink(action.getDeviceToOpen(read));
    } catch (caught) {
      const failure = caught instanceof Error ? caught : new Error(String(caught));
      if (isClosed.current) notify({ title: `Failed: ${title}`, text: failure.message });
      setError(failure);
      setForced(false);
      setRunning(false);
    }
  };
  const renderField = (field: Field) => (
    <FormField
      key={field.id}
      field={field}
      value={values.get(field.id) ?? ''}
      error={isValidated ? validate(field) : undefined}
      onChange={(value) => {
        if (isRunning) return;
        setValues((before) => new Map(before).set(field.id, value));
        // The refusal and the confirmation applied to the previous values.
        setError(null);
        setForced(false);
      }}
    />
  );
  const isAdvancedInvalid =
    isValidated &&
    fields.some((field) => field.isAdvanced === true && validate(field) !== undefined);
  const overwriteText = isOverwriteRefusal(error) ? action.describeOverwrite?.(read) : undefined;
  return {
    args,
    hasWork: command !== null,
    error,
    overwriteText,
    isForced,
    setForced,
    isRunning,
    isAdvancedInvalid,
    submit,
    renderField,
  };
}

function focusInvalidField(): void {
  document.querySelector<HTMLElement>('#dialog-form [aria-invalid=true]')?.focus();
}

/**
 * Returns true if the daemon has refused to overwrite data, and `--force` is the remedy. That is not
 * the case if data that a new mirror should keep does not fit, or if the leg belongs to another mirror.
 */
function isOverwriteRefusal(error: Error | null): boolean {
  if (!(error instanceof ControlError) || error.code !== 'would-lose-data') return false;
  const { refusal } = error;
  const code = refusal?.code === 're-add-refused' ? refusal.reason : refusal?.code;
  return code !== 'filesystem-too-large' && code !== 'data-too-large' && code !== 'current-leg';
}

function ActionDialog(props: DialogProps) {
  const { action, close } = props;
  const { title, description, fields = [], isDestructive = false } = action;
  const form = useActionForm(props);
  const { args } = form;
  const [isExpanded, setExpanded] = useState(false);
  const advanced = fields.filter(({ isAdvanced }) => isAdvanced === true);
  const basic = fields.filter((field) => !advanced.includes(field));
  const isLarge = fields.length > 2;
  const firstInput = basic[0] === undefined ? '#dialog-cancel' : `#field-${basic[0].id}`;
  return (
    <Modal
      isOpen
      variant={isLarge ? 'medium' : 'small'}
      position="top"
      onClose={close}
      elementToFocus={firstInput}
      aria-labelledby="dialog-title"
      aria-describedby="dialog-description"
    >
      <ModalHeader
        title={title}
        labelId="dialog-title"
        {...(isDestructive && { titleIconVariant: 'warning' })}
      />
      <ModalBody>
        <Form
          id="dialog-form"
          isHorizontal={isLarge}
          onSubmit={(event) => {
            event.preventDefault();
            void form.submit();
          }}
        >
          <p id="dialog-description">{description}</p>
          {basic.map(form.renderField)}
          {advanced.length > 0 && (
            <ExpandableSection
              toggleText="Advanced options"
              isExpanded={isExpanded || form.isAdvancedInvalid}
              onToggle={(_, value) => setExpanded(value)}
            >
              <Stack hasGutter>{advanced.map(form.renderField)}</Stack>
            </ExpandableSection>
          )}
          {args !== null && (
            <code className="command">{['dmio', ...args.map(shellQuote)].join(' ')}</code>
          )}
          <CommandError {...form} />
        </Form>
      </ModalBody>
      <Footer {...form} action={action} close={close} />
    </Modal>
  );
}

type FormState = ReturnType<typeof useActionForm>;

function CommandError({ error, overwriteText, isForced, setForced }: FormState) {
  const alert = useRef<HTMLDivElement>(null);
  useEffect(() => {
    alert.current?.scrollIntoView({ block: 'nearest' });
  }, [error]);
  if (error === null) return null;
  return (
    <div role="alert" ref={alert}>
      <Alert
        isInline
        variant={overwriteText === undefined ? 'danger' : 'warning'}
        component="p"
        title={error.message}
      >
        {overwriteText !== undefined && (
          <Checkbox
            id="dialog-overwrite"
            label={overwriteText}
            isChecked={isForced}
            onChange={(_, isChecked) => setForced(isChecked)}
          />
        )}
      </Alert>
    </div>
  );
}

function Footer(props: FormState & Pick<DialogProps, 'action' | 'close'>) {
  const { action, close, isForced, isRunning, hasWork } = props;
  const { label, isDestructive = false } = action;
  return (
    <ModalFooter>
      <Button
        type="submit"
        form="dialog-form"
        variant={isDestructive || isForced ? 'danger' : 'primary'}
        isLoading={isRunning}
        isAriaDisabled={isRunning || !hasWork}
      >
        {label}
      </Button>
      <Button id="dialog-cancel" variant="link" onClick={close}>
        {isRunning ? 'Close' : 'Cancel'}
      </Button>
    </ModalFooter>
  );
}
