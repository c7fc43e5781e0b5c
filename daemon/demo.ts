/** The entry point of `npm start`. It loads the demo, and with it native code, only on a supported platform. */
import { ControlError, EXIT, escapeControlChars, getErrorMessage } from '../core/control/error.ts';
import { checkPlatform } from './library/platform.ts';

let code: number;
try {
  checkPlatform();
  const { runDemo } = await import('./service/demo.ts');
  code = await runDemo();
} catch (error) {
  const message = getErrorMessage(error);
  process.stderr.write(`npm start: ${escapeControlChars(message)}\n`);
  code = error instanceof ControlError ? error.exit : EXIT.FAILED;
}
process.exit(code);
