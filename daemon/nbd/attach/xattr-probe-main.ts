// The program that ext4-shutdown.ts runs. It reads an attribute that no file has, and prints the errno.
import { systemCalls } from '../../host/os/syscalls.ts';

const result = systemCalls().getXattrSize(process.argv[2] ?? '', 'trusted.dmiod-probe');
process.stdout.write(`${-result}\n`);
