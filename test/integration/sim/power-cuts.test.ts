// Cuts the power at every write, and combines each cut with each single fault (sim/scenarios/power-cuts.ts).
import { IS_LONG_RUN, SEED } from '../../support/long-run.ts';
import { SIM_TIMEOUT_MS } from '../../sim/runner/spawn.ts';
import { explorePowerCuts, genPowerCutSetup, SETUP_COUNT } from '../../sim/scenarios/power-cuts.ts';

const ALL_SETUPS = Array.from({ length: SETUP_COUNT }, (_, i) =>
  genPowerCutSetup(SEED * SETUP_COUNT + i),
);
/** Three legs have four times as many cuts, so CI runs only one such setup. */
const CI_SETUPS = ALL_SETUPS.filter(({ legs }, i) => legs === 2 || i === SETUP_COUNT - 1);

it.each(IS_LONG_RUN ? ALL_SETUPS : CI_SETUPS)(
  'keeps every flushed write and every leg after any power cut: %j',
  (setup) => {
    const { cuts, failures } = explorePowerCuts(setup, 3);
    expect(failures.map(({ failure }) => failure.message)).toEqual([]);
    expect(cuts).toBeGreaterThan(50);
  },
  SIM_TIMEOUT_MS,
);
