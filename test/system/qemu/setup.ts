// Prepares `npm run test:qemu`: installs the required programs and builds the guest. Jest then runs the scenarios.
import { ensureRequirements, QEMU_REQUIREMENTS, REQUIREMENTS } from '../../support/requirements.ts';
import { buildImage } from './image.ts';

if (!ensureRequirements([...REQUIREMENTS, ...QEMU_REQUIREMENTS])) process.exit(1);
await buildImage();
