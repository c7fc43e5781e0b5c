// Jest's global setup for this suite, whose guests start from the same disk as those of ../vm.
export { default } from '../vm/setup.ts';
