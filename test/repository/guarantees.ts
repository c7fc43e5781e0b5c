// What dmiod promises, and the test that speaks for it: where to look first when one is doubted, and what may not be
// lost when a test goes. A sentence a promise; guarantees.test.ts keeps the names true.

/** A file below test/, without `.test.ts`, and the name of a test in it, or a part of that. */
type TestReference = readonly [file: string, name: string];

export const GUARANTEES: Readonly<Record<string, Readonly<Record<string, TestReference>>>> = {
  'a fresh machine': {
    '`npm start` serves a demo mirror, and finds its data again': ['integration/demo', 'the demo'],
    'a missing Debian package is installed, or named in an apt-get line': [
      'repository/requirements',
      'stops with the exact line to type',
    ],
    'tests end with `N passed, N failed, N skipped`': [
      'repository/jest-run',
      'counts passed, failed',
    ],
    'the core is a library': ['examples/copy', 'copies %d bytes to new files'],
  },

  daemon: {
    'devices come back at the next start': ['commands/restart', 'devices come back as they were'],
    'a device that cannot start is `failed`, with the reason; the others serve': [
      'commands/restart',
      'is listed as failed, the others serve, and it can be removed',
    ],
    'SIGTERM finishes and flushes, marks mirrors clean, exits 0': [
      'integration/crash',
      'ends well, with everything acknowledged on each leg',
    ],
    'a second SIGTERM ends it at once': ['integration/forced-shutdown', 'obeys a second SIGTERM'],
    'SIGHUP reads the config file again': [
      'commands/network',
      'follows the file; who is in keeps what he has',
    ],
    'SIGKILL loses nothing acknowledged': [
      'integration/stress',
      'no client error, no wrong byte, equal legs',
    ],
    'sockets of LISTEN_FDS are used': ['integration/activation', 'are all served, unix and TCP'],
    'a mistake in the config file is one line with file, line and key': [
      'integration/bad-input',
      'refuses unknown config keys and bad values',
    ],
    'two daemons never have one state directory': [
      'integration/bad-input',
      'refuses the control socket and the state directory of a live daemon',
    ],
    'where io_uring is not to be had, `auto` takes Node': [
      'integration/engine',
      'where a thread could not lock its memory, auto takes Node',
    ],
    'a leg that dmiod serves has one mirror host at a time': [
      'unit/net/owners',
      'hangs up on the older writer',
    ],
    'hooks are run for events': ['commands/maintenance', 'are run once for each event'],
    'a Prometheus page': ['unit/daemon/metrics-server', 'is read by its own names only'],
    'alerts and a dashboard that go with it': [
      'integration/prometheus',
      'has an answer to every query of the dashboard',
    ],
    'a page in Cockpit, where a leg is seen to break and replaced by clicking': [
      'page/page',
      'a leg that breaks under traffic is seen at once',
    ],
    'an idle daemon sleeps': ['integration/idle', 'costs no CPU while nobody asks for anything'],
  },

  // Every command of `dmio` has a row here, under its name.
  commands: {
    serve: ['integration/cli', 'serves one device, says where'],
    create: ['commands/cli', 'is made, seen, used, broken, removed'],
    assemble: ['commands/assemble', 'starts a set from its legs in any order'],
    remove: ['commands/cli', 'with clients is removed by force only'],
    ls: ['commands/cli', 'is made, seen, used, broken, removed'],
    status: ['unit/cli/format', 'of a healthy mirror'],
    table: ['commands/cli', 'is made of lines, its relative paths of the user'],
    suspend: ['commands/reload', 'hold clients back without an error'],
    reload: ['commands/reload', 'makes a mirror of a disk and a disk of a mirror'],
    resize: ['commands/resize', 'log grows with its files under traffic'],
    resume: ['commands/recreate', 'when they are back, as the device that it was'],
    clear: ['commands/reload', 'is forgotten by clear and by a restart'],
    message: ['commands/reload', 'reaches the target of a sector'],
    info: ['unit/cli/format', 'informs'],
    deps: ['commands/legs', 'come and go without a word to the client'],
    wait: ['commands/cli', 'waits for events, and gives up when told'],
    monitor: ['commands/monitor', 'tells what is wrong when it starts'],
    leg: ['commands/legs', 'come and go without a word to the client'],
    pair: ['integration/takeover', 'a host that is away is waited for'],
    examine: ['commands/remote-legs', 'is known by what it is'],
    scrub: ['commands/maintenance', 'names exact positions and sides, and the majority wins'],
    resync: ['commands/maintenance', 'waits when it is told to, keeps its limits, and ends'],
    stats: ['commands/maintenance', 'say what clients and legs did, and what happened'],
    top: ['integration/terminal', 'top is drawn in place'],
    events: ['commands/maintenance', 'say what clients and legs did, and what happened'],
    attach: ['vm/attach', 'attach, mkfs, mount, use, detach'],
    detach: ['vm/attach', 'attach, mkfs, mount, use, detach'],
    attached: ['vm/attach', 'attach, mkfs, mount, use, detach'],
    targets: ['commands/cli', 'tells versions and targets'],
    doctor: ['commands/cli', 'the doctor examines the machine without a daemon'],
    completion: ['commands/cli', 'completion is of the shell'],
    'confirm-fenced': [
      'commands/on-peer-loss',
      'holds clients until the other host is said to be fenced',
    ],
    checksums: ['commands/checksums', 'keeps them of a mirror that runs'],
    verify: ['commands/checksums', 'proves a backup good'],
    complete: ['commands/cli', 'completion is of the shell'],
    manual: ['commands/cli', 'the manual is roff with every command'],
    version: ['commands/cli', 'tells versions and targets'],
  },

  'command line': {
    'exit codes': ['unit/control/messages', 'have the exit codes of the contract'],
    '--help has an example': ['commands/cli', '--help has an example'],
    '--json': ['commands/cli', 'completion is of the shell'],
    'status --check': ['unit/cli/format', 'exits %d'],
    'bad input is refused in one line, and changes nothing': [
      'commands/bad-input',
      'refuses every bad input in one line, and changes nothing',
    ],
  },

  NBD: {
    'every MUST and SHOULD of the protocol': ['interop/conformance', 'dmiod has every row'],
    'the tools people use see every feature': ['interop/table', 'README.md has this very table'],
    'FLUSH and FUA are true on every leg in sync': [
      'sim/swarm',
      'keeps its invariants in %s scenarios with %i seeds',
    ],
    'one bad client disturbs no other': ['integration/bad-client', 'disturb no other'],
    'clients get alike': ['unit/daemon/uring/fairness', 'are served alike'],
    'TLS, and who may connect': ['interop/tls', 'gets nothing in the clear where TLS is required'],
  },

  mirror: {
    'a leg that fails is out, and no client notices': [
      'integration/bad-leg',
      'is dropped without a word to the client, and named by status',
    ],
    'a leg that does not answer is given up on in time': [
      'integration/stuck-leg',
      'is given up on in time',
    ],
    'a leg that was away gets what it missed, and no more': [
      'commands/legs',
      'gets the regions that it missed, and no others',
    ],
    'legs alone are enough to start the mirror again': [
      'commands/assemble',
      'comes from the legs: after a clean stop',
    ],
    'legs that were written apart are never merged': [
      'commands/assemble',
      'refuses what would lose writes: stale legs, two halves started apart',
    ],
    "the kernel's dm-mirror takes the set, and gives it back": [
      'vm/dm-mirror',
      'to dm-mirror and back',
    ],
    'a leg on another server is a leg like any other': [
      'commands/remote-legs',
      'goes on without a server that dies, and takes it in again with a delta',
    ],
    'a server that comes back with another content is not believed': [
      'commands/remote-legs',
      'reads no byte of a server that comes back with',
    ],
    'a new write is not undone by an old one of a killed daemon': [
      'integration/killed-daemon',
      'an old write does not land on a newer one',
    ],
    'a scrub knows which of two legs is right': ['commands/bit-rot', 'names the right leg of two'],
    'with --verify-reads no client reads a wrong byte': [
      'commands/checksums',
      'lets no wrong byte out to clients',
    ],
    'ext4 and xfs live on it': ['integration/mounted', 'fsck is clean, the legs are identical'],
  },

  'faults that people met': {
    'what was mounted by hand is whole after a reboot': [
      'vm/boot',
      'attached and mounted by hand: a reboot unmounts it before the daemon ends',
    ],
    "what stands in a leg's place is not overwritten": [
      'unit/daemon/leg-identity',
      'a link to another file in the place of a leg',
    ],
    'legs that only metadata names are not touched': [
      'unit/daemon/leg-identity',
      'what only the metadata of an image names',
    ],
    'symbolic links of other users are not followed': [
      'unit/daemon/fsio/open',
      'what the symbolic link of another user leads to',
    ],
    'a leg that was mounted or restored meanwhile is copied from the others': [
      'unit/daemon/leg-identity',
      'leg %d is copied from the other',
    ],
    'a leg that lacks what this host has acknowledged is not started': [
      'unit/mirror/rollback-guard',
      'refuses exactly the legs that are missing writes which this host acknowledged',
    ],
    'a daemon refuses a leg alone that lacks what it has acknowledged': [
      'unit/daemon/two-hosts',
      'refuses a leg alone that another host has written',
    ],
    'a leg put back from a copy of the running mirror is copied whole': [
      'unit/mirror/rolled-back-leg',
      'gets a full resync and loses no data',
    ],
    'two hosts do not go on writing the same legs': [
      'unit/mirror/takeover',
      'stops writing and reports a takeover',
    ],
    'with --on-peer-loss wait-for-fence or wait clients are held without the other host': [
      'commands/on-peer-loss',
      'goes on as soon as the leg is back',
    ],
    'copies of a bad leg do not outvote the good one': [
      'unit/mirror/scrub-votes',
      'does not let a copy of a corrupt leg outvote the good leg',
    ],
    'a scrub reads no holes': ['unit/mirror/scrub-holes', 'but compares a hole with data'],
    'a missing disk does not become a file in memory': [
      'unit/daemon/fsio/open',
      'a new file below a folder that is in memory',
    ],
    'the address of a server does not become a file': [
      'unit/daemon/fsio/open',
      'which was to be a server',
    ],
    'clients do not wait for a copy to a slow disk': [
      'sim/swarm',
      'keeps its invariants in %s scenarios with %i seeds',
    ],
    'a leg that gets on is not late': [
      'unit/mirror/leg-timeout',
      'is kept while its disk makes progress',
    ],
    'whether a disk gets on is asked through the legs of a mirror': [
      'unit/daemon/fsio/disk-writes',
      'is asked through the legs of a mirror, on both engines',
    ],
    'metadata does not wait until all of a leg is written': [
      'unit/daemon/uring/metadata-sync',
      'what comes together is synced as one range',
    ],
    'a copy that is cut short goes on where it was': [
      'unit/mirror/resync-flush',
      'keeps all but the last few seconds of progress',
    ],
    'a copy goes on where it was when the daemon was killed': [
      'sim/swarm',
      'keeps its invariants in %s scenarios with %i seeds',
    ],
    'while all servers are silent clients wait': [
      'unit/mirror/unresponsive-legs',
      'keeps requests waiting while both legs hang',
    ],
    'a connection does not give up what its mirror waits for': [
      'unit/remote/device',
      'waits for as long as its user wants',
    ],
    'paused clients hold nobody up': ['unit/export/stalled-clients', 'hold nobody up'],
    'a client with one request does not wait for busy ones': [
      'unit/daemon/uring/fairness',
      'does not wait for all that 16 others ask for',
    ],
    'a client with one request does not wait for busy ones, engine node': [
      'unit/net/server',
      'that asks for much at once does not stand before one that asks for little',
    ],
    'a slow leg costs readers nothing, and writers no longer than the operator wants': [
      'commands/remote-legs',
      'a leg that reads slowly',
    ],
    'a stop waits for a slow disk': [
      'unit/daemon/stop',
      'waits for a leg that gets on, longer than for one that does not answer',
    ],
    'a stop waits for the FLUSH of a client': [
      'unit/daemon/close',
      'is waited for as long as its legs get on',
    ],
    'a leg that is missing at a start is told of': [
      'unit/daemon/restore',
      'tells of a leg that is out as if that had happened now, once',
    ],
    'a server that is gone is told of, also when nobody asks': [
      'unit/mirror/unresponsive-legs',
      'ejects and reports a hung or disconnected leg of an idle mirror',
    ],
    'a busy device hides no event of another': [
      'unit/daemon/hooks',
      'a device that has much to say delays no other',
    ],
    'the log of events forgets those of a busy device first': [
      'unit/daemon/event-log',
      'of a device that has much to say hide none of another',
    ],
    'a resync that can copy nothing is told of once': [
      'unit/mirror/unreachable-legs',
      'emits no further events for client retries while all legs are unreachable',
    ],
    'idle connections to the metrics port keep nobody out': [
      'unit/daemon/metrics-server',
      'idle connections keep nobody out',
    ],
    'web sites of strangers do not read the metrics': [
      'unit/daemon/metrics-server',
      'is read by its own names only',
    ],
    'refused connections do not fill the log': [
      'unit/daemon/log-rate-limit',
      'a burst of lines becomes a few',
    ],
    'a name is listened on at all its addresses': [
      'unit/net/all-addresses',
      'is listened on at all of them, on one port',
    ],
    'legs that come back under other names': [
      'unit/daemon/renamed-legs',
      'every message names the one command that starts the mirror from there',
    ],
    'a leg that was out does not keep its mirror from starting': [
      'unit/daemon/restore',
      'and was started alone elsewhere, does not keep it from starting',
    ],
    'a disk with longer blocks takes the place of a leg': [
      'unit/daemon/large-block-size',
      'takes the place of a leg',
    ],
    'a read-only mirror writes nothing to its legs': [
      'unit/daemon/read-only-mirror',
      'does not read a leg that its metadata calls stale',
    ],
    'a client for whom there is no place is told so': [
      'unit/net/server',
      'too many is turned away',
    ],
    'keys are enough where clients are verified': [
      'unit/net/tls-files',
      'clients that are verified by their keys alone',
    ],
    'long names of metadata contexts': [
      'unit/nbd/handshake-features',
      'among many others with names as long as names can be',
    ],
  },

  'two machines': {
    '`ocf:dmiod:device` is an OCF agent': ['cluster/cluster', 'passes ocf-tester'],
    'the ready configuration has a file system or a machine on top': [
      'cluster/cluster',
      'is valid, and starts %s after the device',
    ],
    'the other node takes over, unless its data is old': [
      'cluster/cluster',
      'one host serves, nothing acknowledged is lost, a delta heals',
    ],
  },

  // Rules D1-D9, invariants I1-I18 and the sentences of clients C1-C6 are checkers, judged in each seed.
  simulator: {
    'every law, in every kind of story': [
      'sim/swarm',
      'keeps its invariants in %s scenarios with %i seeds',
    ],
    'every small story': [
      'sim/exhaustive',
      'keeps its invariants with up to %i requests and %i faults',
    ],
    'every bug that was found once': ['sim/sim', 'which once exposed'],
    'planted bugs are found': ['sim/mutants', 'detects every injected bug of the %s suite'],
    'clients over connections': ['sim/swarm', 'keeps its invariants in %s scenarios with %i seeds'],
    'damaged and random bytes, of clients and of servers': [
      'fuzz/fuzz',
      'handles every generated byte stream without a failure',
    ],
  },

  'a request': {
    'allocates nothing': ['perf/session-alloc', 'allocates no object'],
    'of a remote leg ends in time': ['unit/remote/device', 'ends what is overdue with ETIMEDOUT'],
  },
};
