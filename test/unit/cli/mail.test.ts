// Decodes the monitor's mails with Python's parser.
import { formatMail } from '../../../cli/monitor/mail.ts';
import { runProgram } from '../../support/process/run.ts';

const DECODE = `
import email, email.policy, json, sys
mail = email.message_from_string(sys.argv[1], policy=email.policy.strict)
to, = mail['to'].addresses
print(json.dumps([to.display_name, to.addr_spec, mail['subject'], mail.get_content().splitlines()]))`;

it.each([
  ['an umlaut', 'Jörg', 'büro: leg /srv/büro.img has failed'],
  ['characters of four bytes', 'Admin', `x${'💾'.repeat(40)}`],
  ['a line that is too long for SMTP', 'Admin', '/directory'.repeat(100)],
])('encodes a mail with %s', (_, name, text) => {
  const alert = {
    kind: 'test',
    device: '',
    leg: null,
    health: 'TEST',
    subject: text,
    message: text,
  } as const;
  const mail = formatMail([alert], `${name} <root@localhost>`, 'a');
  expect(mail).toMatch(/^([ -~]{0,76}\n)+$/);
  expect(JSON.parse(runProgram('python3', '-c', DECODE, mail))).toEqual([
    name,
    'root@localhost',
    `TEST: a: ${text}`,
    ['a:', text],
  ]);
});
