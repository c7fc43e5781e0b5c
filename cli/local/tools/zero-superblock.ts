// Lets `dmio zero-superblock` erase a leg in its own process, so that the command works without the daemon.
export { zeroSuperblock } from '../../../daemon/devices/zero-superblock.ts';
