import { itSurvivesPowerCuts } from '../vm/support/power-cut.ts';

// Kills a user-mode-linux guest twice while it writes to a mirror, and checks that all fsynced data
// survives and that repeated reads return the same data. The legs are two of the guest's disks. The
// daemon bypasses the page cache for disks, so an unflushed write can survive the power cut, on both
// legs or on only one.
itSurvivesPowerCuts({ cuts: 2, legKind: 'disks', a: '/dev/ubdb', b: '/dev/ubdc' });
