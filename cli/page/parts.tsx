/* The small components and text formats that several parts of the Cockpit page share. */
import type { ReactNode } from 'react';
import { pluralize } from '../../core/base/units.ts';
import { escapeControlChars } from '../../core/base/control-chars.ts';
import { classifyHealth } from '../../core/control/redundancy.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';
import { toShownState } from '../format/text.ts';
import {
  Card,
  CardHeader,
  CardTitle,
  DescriptionListDescription,
  DescriptionListGroup,
  DescriptionListTerm,
  Flex,
  CheckCircleIcon,
  ExclamationCircleIcon,
  ExclamationTriangleIcon,
  InfoCircleIcon,
  SyncAltIcon,
} from './patternfly.ts';
import { getDeviceSeverity, getLegSeverity, type Severity } from './severity.ts';

export function toDeviceLink(name: string): string {
  return `#/${encodeURIComponent(name)}`;
}

export function capitalize(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Returns a phrase such as "3 hours ago". The age is rounded down. */
export function formatTimeAgo(seconds: number): string {
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (minutes < 1) return 'Less than a minute ago';
  if (hours < 2) return `${pluralize(minutes, 'minute')} ago`;
  return hours < 48 ? `${hours} hours ago` : `${Math.floor(hours / 24)} days ago`;
}

const TIME_FORMAT = new Intl.DateTimeFormat(undefined, {
  dateStyle: 'medium',
  timeStyle: 'medium',
});

export function Time({ at }: { readonly at: number | string }) {
  const date = new Date(at);
  return <time dateTime={date.toISOString()}>{TIME_FORMAT.format(date)}</time>;
}

export function Path({ path }: { readonly path: string }) {
  return <span className="path">{escapeControlChars(path)}</span>;
}

export function HealthLabel({ device }: { readonly device: DeviceStatus }) {
  const text = classifyHealth(device).toLowerCase();
  return <StateLabel text={text} severity={getDeviceSeverity(device)} />;
}

interface LegLabelProps {
  readonly leg: LegStatus;
  readonly device: DeviceStatus;
  readonly isCompact?: boolean;
}

/** Renders the state of a leg as a colored label. */
export function LegLabel({ leg, device, isCompact = false }: LegLabelProps) {
  let text: string = toShownState(leg.state, device.readOnly);
  if (text === 'in-sync')
    text = leg.recovery !== null ? 'unreachable' : leg.slow ? 'slow' : 'in sync';
  const severity = getLegSeverity(leg, getDeviceSeverity(device));
  return <StateLabel text={text} severity={severity} isCompact={isCompact} />;
}

interface StateLabelProps {
  readonly text: string;
  readonly severity: Severity;
  readonly isCompact?: boolean;
}

const ICONS = {
  success: CheckCircleIcon,
  info: InfoCircleIcon,
  warning: ExclamationTriangleIcon,
  danger: ExclamationCircleIcon,
};

/**
 * Renders a label with an icon. Only a problem gets a solid color, so that problems stand out.
 * This is the markup of PatternFly's `Label`. The component itself measures its text, which would
 * force the browser to lay out every row of a long device list.
 */
export function StateLabel({ text, severity, isCompact = false }: StateLabelProps) {
  const variant = severity === 'warning' || severity === 'danger' ? 'filled' : 'outline';
  const Icon = text === 'resyncing' ? SyncAltIcon : ICONS[severity];
  return (
    <span
      className={`pf-v6-c-label pf-m-${severity} pf-m-${variant}${isCompact ? ' pf-m-compact' : ''}`}
    >
      <span className="pf-v6-c-label__content">
        <span className="pf-v6-c-label__icon">
          <Icon />
        </span>
        <span className="pf-v6-c-label__text">{capitalize(text)}</span>
      </span>
    </span>
  );
}

interface SectionProps {
  readonly title: string;
  readonly actions?: ReactNode;
  /** Follows the title. */
  readonly label?: ReactNode;
  readonly children: ReactNode;
}

/** Renders a card whose header has a title and buttons. The buttons wrap in a narrow window. */
export function Section({ title, actions, label, children }: SectionProps) {
  return (
    <Card isFullHeight>
      <CardHeader>
        <Flex
          justifyContent={{ default: 'justifyContentSpaceBetween' }}
          alignItems={{ default: 'alignItemsCenter' }}
          gap={{ default: 'gapSm' }}
        >
          <Flex alignItems={{ default: 'alignItemsCenter' }} gap={{ default: 'gapMd' }}>
            <CardTitle component="h2">{title}</CardTitle>
            {label}
          </Flex>
          {actions}
        </Flex>
      </CardHeader>
      {children}
    </Card>
  );
}

interface FactProps {
  readonly term: string;
  readonly className?: string;
  readonly children: ReactNode;
}

/** Renders one entry of a `DescriptionList`. */
export function Fact({ term, className = '', children }: FactProps) {
  return (
    <DescriptionListGroup className={className}>
      <DescriptionListTerm>{term}</DescriptionListTerm>
      <DescriptionListDescription>{children}</DescriptionListDescription>
    </DescriptionListGroup>
  );
}
