import { itSurvivesPowerCuts } from './support/power-cut.ts';

// Runs the power-cut scenario with the in-memory (core) log on two of the guest's disks. The daemon
// bypasses the page cache for disks, so an unflushed write can survive the cut, on both legs or on
// only one.
itSurvivesPowerCuts({ cuts: 2, log: 'core', legKind: 'disks', a: '/dev/ubdb', b: '/dev/ubdc' });
