// Testcontainers starts PostgreSQL with a script, and copies a further file into the running container.

import assert from "node:assert/strict";
import { PostgreSqlContainer } from "@testcontainers/postgresql";
import pg from "pg";

const script = "CREATE TABLE pets AS SELECT 'cat' AS name;\n";
await using postgres = await new PostgreSqlContainer("postgres:latest")
  .withCopyContentToContainer([{ content: script, target: "/docker-entrypoint-initdb.d/pets.sql" }])
  .start();
const database = new pg.Client(postgres.getConnectionUri());
await database.connect();
await postgres.copyContentToContainer([{ content: "dog\n", target: "/tmp/more.txt" }]);
await database.query("COPY pets FROM '/tmp/more.txt'");
const { rows } = await database.query("SELECT name FROM pets ORDER BY name");
await database.end();
assert.deepEqual(rows, [{ name: "cat" }, { name: "dog" }]);
const { stdout, stderr, exitCode } = await postgres.exec(["sh", "-c", "echo out; echo err >&2; exit 3"]);
assert.deepEqual([stdout, stderr, exitCode], ["out\n", "err\n", 3]);
