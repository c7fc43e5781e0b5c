// Fills Node's compile cache (NODE_COMPILE_CACHE) with the bundles of dist/bin, which shortens the start of each
// `dmio` and daemon in the tests. Node writes that cache at a normal exit, which no daemon has.
import { readdirSync } from 'node:fs';
import { flushCompileCache } from 'node:module';

import { ROOT } from './root.ts';

const PROGRAMS = ['dmio.js', 'dmiod.js', 'demo.js'];

const modules = readdirSync(`${ROOT}/dist/bin`).filter(
  (name) => name.endsWith('.js') && !PROGRAMS.includes(name),
);
// The entry point of a worker thread throws in the main thread, but has been compiled by then.
await Promise.allSettled(modules.map((name) => import(`${ROOT}/dist/bin/${name}`)));
flushCompileCache();
