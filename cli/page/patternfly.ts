/*
 * The parts of PatternFly, Cockpit's design system, that the page uses. Each is imported from its
 * own directory, as Cockpit's pages do, because a package's index would add the style sheets of
 * all components to the bundle.
 */
export {
  Alert,
  AlertActionCloseButton,
  AlertGroup,
} from '@patternfly/react-core/dist/esm/components/Alert/index.js';
export {
  Breadcrumb,
  BreadcrumbItem,
} from '@patternfly/react-core/dist/esm/components/Breadcrumb/index.js';
export { Button } from '@patternfly/react-core/dist/esm/components/Button/index.js';
export {
  Card,
  CardBody,
  CardHeader,
  CardTitle,
} from '@patternfly/react-core/dist/esm/components/Card/index.js';
export { Checkbox } from '@patternfly/react-core/dist/esm/components/Checkbox/index.js';
export {
  DescriptionList,
  DescriptionListDescription,
  DescriptionListGroup,
  DescriptionListTerm,
} from '@patternfly/react-core/dist/esm/components/DescriptionList/index.js';
export {
  EmptyState,
  EmptyStateActions,
  EmptyStateBody,
  EmptyStateFooter,
} from '@patternfly/react-core/dist/esm/components/EmptyState/index.js';
export { ExpandableSection } from '@patternfly/react-core/dist/esm/components/ExpandableSection/index.js';
export {
  Form,
  FormGroup,
  FormHelperText,
} from '@patternfly/react-core/dist/esm/components/Form/index.js';
export {
  FormSelect,
  FormSelectOption,
} from '@patternfly/react-core/dist/esm/components/FormSelect/index.js';
export {
  HelperText,
  HelperTextItem,
} from '@patternfly/react-core/dist/esm/components/HelperText/index.js';
export {
  Modal,
  ModalBody,
  ModalFooter,
  ModalHeader,
} from '@patternfly/react-core/dist/esm/components/Modal/index.js';
export { Progress } from '@patternfly/react-core/dist/esm/components/Progress/index.js';
export { Spinner } from '@patternfly/react-core/dist/esm/components/Spinner/index.js';
export { TextInput } from '@patternfly/react-core/dist/esm/components/TextInput/index.js';
export { Title } from '@patternfly/react-core/dist/esm/components/Title/index.js';
export { Flex } from '@patternfly/react-core/dist/esm/layouts/Flex/index.js';
export { Grid, GridItem } from '@patternfly/react-core/dist/esm/layouts/Grid/index.js';
export { Stack } from '@patternfly/react-core/dist/esm/layouts/Stack/index.js';
export { Table } from '@patternfly/react-table/dist/esm/components/Table/Table.js';
export { Tbody } from '@patternfly/react-table/dist/esm/components/Table/Tbody.js';
export { Td } from '@patternfly/react-table/dist/esm/components/Table/Td.js';
export { Th } from '@patternfly/react-table/dist/esm/components/Table/Th.js';
export { Thead } from '@patternfly/react-table/dist/esm/components/Table/Thead.js';
export { Tr } from '@patternfly/react-table/dist/esm/components/Table/Tr.js';
export { CheckCircleIcon } from '@patternfly/react-icons/dist/esm/icons/check-circle-icon.js';
export { ExclamationCircleIcon } from '@patternfly/react-icons/dist/esm/icons/exclamation-circle-icon.js';
export { ExclamationTriangleIcon } from '@patternfly/react-icons/dist/esm/icons/exclamation-triangle-icon.js';
export { InfoCircleIcon } from '@patternfly/react-icons/dist/esm/icons/info-circle-icon.js';
export { DisconnectedIcon } from '@patternfly/react-icons/dist/esm/icons/disconnected-icon.js';
export { HddIcon } from '@patternfly/react-icons/dist/esm/icons/hdd-icon.js';
export { LockIcon } from '@patternfly/react-icons/dist/esm/icons/lock-icon.js';
export { MinusCircleIcon } from '@patternfly/react-icons/dist/esm/icons/minus-circle-icon.js';
export { PlusCircleIcon } from '@patternfly/react-icons/dist/esm/icons/plus-circle-icon.js';
export { SyncAltIcon } from '@patternfly/react-icons/dist/esm/icons/sync-alt-icon.js';
