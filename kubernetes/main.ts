// The entry point of dmiod-csi.
import { createNbdAttacher } from './agent/host.ts';
import { runProgram } from './program.ts';

await runProgram(createNbdAttacher);
