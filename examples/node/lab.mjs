// Sends the results in results.json to the hospital, and prints its answers. It needs no package.
// After a crash of any process, run it again: the ids keep a result from taking effect twice.

import { spawn } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import results from "./results.json" with { type: "json" };

const words = ["send", "hospital", "--json-lines", "--outbox", "lab.outbox", "--identity", "lab"];
const sender = spawn("ciphermq", words, { stdio: ["pipe", "pipe", "inherit"] });
sender.on("exit", (status) => process.exit(status ?? 1));

// The sender answers each line in order. In between, it prints the outcomes of stored messages.
let answered = 0;
createInterface({ input: sender.stdout }).on("line", (text) => {
  const line = JSON.parse(text);
  if (line.outcome) {
    if (line.outcome !== "done") console.error(`message ${line.id} is ${line.outcome}`);
    return;
  }
  const result = results[answered++];
  if (line.error) throw new Error(`${result.id} is not stored: ${line.message}`);
});

for (const result of results) {
  const line = { id: result.id, key: result.patient, payload: JSON.stringify(result) };
  sender.stdin.write(JSON.stringify({ ...line, content_type: "application/json" }) + "\n");
}

// `ciphermq receive` appends the hospital's answers to this file. After a kill it writes its last
// lines anew, so we read the file from its start, and leave out an unfinished line.
function readAnswers() {
  const text = existsSync("answers.jsonl") ? readFileSync("answers.jsonl", "utf8") : "";
  const answers = text.split("\n").slice(0, -1).map((line) => JSON.parse(JSON.parse(line).payload));
  return new Map(answers.map((answer) => [answer.result, answer]));
}

let answers = readAnswers();
while (!results.every((result) => answers.has(result.id))) {
  await sleep(100);
  answers = readAnswers();
}
for (const { id } of results) {
  console.log(`${id} is stored${answers.get(id).ward_alerted ? ", and the ward is alerted" : ""}`);
}
sender.stdin.end();
