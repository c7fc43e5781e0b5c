/*
 * The inputs of the dialogs on the Cockpit page. The value of every field is a string: a checkbox
 * holds `true` or `false`, and a list holds one item per line.
 */
import { createContext, useContext, useState } from 'react';
import type { Disk } from './disks.ts';
import { capitalize } from './parts.tsx';
import {
  Button,
  Checkbox,
  Flex,
  FormGroup,
  FormHelperText,
  FormSelect,
  FormSelectOption,
  HelperText,
  HelperTextItem,
  MinusCircleIcon,
  PlusCircleIcon,
  TextInput,
} from './patternfly.ts';

export type Field = {
  readonly id: string;
  readonly label: string;
  readonly help?: string;
  /** The value when the dialog opens. The default is empty, or unchecked. */
  readonly initial?: string;
  /** True if the field is hidden until the user expands the advanced options. */
  readonly isAdvanced?: boolean;
  /** True if a text or list field holds legs, so that the user can choose from the unused disks. */
  readonly offersDisks?: boolean;
  /** Returns what is wrong with a value, or undefined if the value is valid. */
  readonly validate?: (value: string) => string | undefined;
} & (
  | { readonly kind: 'text'; readonly placeholder?: string }
  | { readonly kind: 'checkbox' }
  | { readonly kind: 'select'; readonly choices: readonly string[] }
  | { readonly kind: 'list'; readonly itemLabel: string }
);

export const UnusedDisks = createContext<readonly Disk[]>([]);

/** Returns the value of the field with the given ID, without surrounding white space. */
export type ReadField = (id: string) => string;

export function splitList(value: string): string[] {
  const items = value.split('\n').map((item) => item.trim());
  return items.filter((item) => item !== '');
}

interface FieldProps {
  readonly field: Field;
  readonly value: string;
  /** Replaces the help text. */
  readonly error: string | undefined;
  readonly onChange: (value: string) => void;
}

/** Renders a field with its label, and its help text or error. */
export function FormField(props: FieldProps) {
  const { field, value, error, onChange } = props;
  const { label, help } = field;
  const id = `field-${field.id}`;
  if (field.kind === 'checkbox') {
    return (
      <FormGroup hasNoPaddingTop>
        <Checkbox
          id={id}
          label={label}
          description={help}
          isChecked={value === 'true'}
          onChange={(_, isChecked) => onChange(String(isChecked))}
        />
      </FormGroup>
    );
  }
  return (
    <FormGroup label={label} fieldId={id}>
      {field.kind === 'text' && <ItemInput {...props} id={id} label={label} />}
      {field.kind === 'select' && (
        <FormSelect
          {...getInputProps(props)}
          id={id}
          value={value}
          onChange={(_, text) => onChange(text)}
        >
          {field.choices.map((choice) => (
            <FormSelectOption key={choice} value={choice} label={choice} />
          ))}
        </FormSelect>
      )}
      {field.kind === 'list' && <ListInput {...props} itemLabel={field.itemLabel} />}
      <FormHelperText>
        <HelperText id={`${id}-help`} isLiveRegion>
          <HelperTextItem variant={error === undefined ? 'default' : 'error'}>
            {error === undefined ? help : capitalize(error)}
          </HelperTextItem>
        </HelperText>
      </FormHelperText>
    </FormGroup>
  );
}

function getInputProps({ field, error }: FieldProps) {
  const validated = error === undefined ? 'default' : 'error';
  return {
    validated,
    spellCheck: false,
    autoComplete: 'off',
    'aria-describedby': `field-${field.id}-help`,
  } as const;
}

interface ItemProps extends FieldProps {
  readonly id: string;
  readonly label: string;
  /** The other items of the list, which this input does not offer again. */
  readonly taken?: readonly string[];
}

/** The choice in the list of disks that reveals the text box. */
const OTHER = 'other';

function ItemInput(props: ItemProps) {
  const { field, id, label, value, taken = [], onChange } = props;
  const disks = useContext(UnusedDisks);
  const [isOtherChosen, setOtherChosen] = useState(false);
  const hasList = field.offersDisks === true && disks.length > 0;
  const textBox = (
    <TextInput
      {...getInputProps(props)}
      id={hasList ? `${id}-path` : id}
      aria-label={hasList ? `${label}: path or URI` : label}
      value={value}
      placeholder={('placeholder' in field && field.placeholder) || ''}
      onChange={(_, text) => {
        setOtherChosen(true);
        onChange(text);
      }}
    />
  );
  if (!hasList) return textBox;
  const isOther = isOtherChosen || (value !== '' && !disks.some(({ path }) => path === value));
  return (
    <Flex direction={{ default: 'column' }} gap={{ default: 'gapXs' }} grow={{ default: 'grow' }}>
      <FormSelect
        {...getInputProps(props)}
        id={id}
        aria-label={label}
        value={isOther ? OTHER : value}
        onChange={(_, choice) => {
          setOtherChosen(choice === OTHER);
          onChange(choice === OTHER ? '' : choice);
        }}
      >
        <FormSelectOption value="" label="Choose a disk" isPlaceholder />
        {disks.map(({ path, label: text }) => (
          <FormSelectOption
            key={path}
            value={path}
            label={text}
            isDisabled={taken.includes(path)}
          />
        ))}
        <FormSelectOption value={OTHER} label="A file, a remote leg or another device" />
      </FormSelect>
      {isOther && textBox}
    </Flex>
  );
}

function ListInput(props: FieldProps & { readonly itemLabel: string }) {
  const { field, value, itemLabel, onChange } = props;
  const items = value.split('\n');
  const noun = itemLabel.toLowerCase();
  return (
    <Flex direction={{ default: 'column' }} gap={{ default: 'gapSm' }}>
      {items.map((item, i) => (
        <Flex key={i} flexWrap={{ default: 'nowrap' }} gap={{ default: 'gapXs' }}>
          <ItemInput
            {...props}
            id={`field-${field.id}${i === 0 ? '' : `-${i}`}`}
            label={`${itemLabel} ${i}`}
            value={item}
            taken={items.toSpliced(i, 1)}
            onChange={(text) => onChange(items.with(i, text).join('\n'))}
          />
          {items.length > 1 && (
            <Button
              variant="plain"
              icon={<MinusCircleIcon />}
              aria-label={`Remove ${noun} ${i}`}
              onClick={() => onChange(items.toSpliced(i, 1).join('\n'))}
            />
          )}
          <Button
            variant="plain"
            icon={<PlusCircleIcon />}
            aria-label={`Add after ${noun} ${i}`}
            onClick={() => onChange(items.toSpliced(i + 1, 0, '').join('\n'))}
          />
        </Flex>
      ))}
    </Flex>
  );
}
