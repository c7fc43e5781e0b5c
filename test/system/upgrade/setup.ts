// Jest's global setup for this suite. It builds the earlier version, and the guest's disk as in ../vm.
import prepareBaseDisk from '../vm/setup.ts';
import { buildEarlierVersion } from './earlier.ts';

export default async function prepare(): Promise<void> {
  buildEarlierVersion();
  await prepareBaseDisk();
}
