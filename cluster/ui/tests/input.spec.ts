// What people paste and type. These tests need no cluster.

import { expect, test } from "@playwright/test";
import type { DrainStatus, VmView } from "../src/api/schema";
import { parseDockerRun } from "../src/lib/dockerRun";
import { lossOf } from "../src/lib/drain";
import { plain } from "../src/lib/format";
import { ports, sizeMib } from "../src/lib/values";
import { parseFilter } from "../src/lib/vmState";

test("docker run lines are read as they stand in READMEs and terminals", () => {
  const wanted = {
    name: "db",
    ports: "5432:5432\n53/udp",
    env: "A=b c\nB=$1",
    tty: "true",
    image: "postgres:17",
    command: "-c 'a b'",
  };
  for (const line of [
    `docker run -dit --name db -p 5432:5432 -p53/udp -e "A=b c" -e 'B=$1' postgres:17 -c 'a b'`,
    `$ sudo docker container run -d -t \\\r\n  --name=db --publish=5432:5432 \\ \n -p=53/udp --env A=b\\ c -eB=\\$1 postgres:17 -c "a b"\n`,
    `podman run --tty \`\n --name db -p 5432:5432 ^\n -p 53/udp -e A="b c" -e "B=\\$1" -- postgres:17 -c 'a b'`,
  ]) {
    expect(parseDockerRun(line), line).toEqual(wanted);
  }
  const limited = parseDockerRun("docker run --cpus 1.5 --restart unless-stopped --rm=0 a");
  expect(limited).toEqual({ vcpus: "2", restart: "always", rm: "", image: "a", command: "" });
});

test("a line that the form cannot take whole is refused with its cause", () => {
  for (const [line, cause] of [
    ["docker run --entrypoint '' a", "no empty entry point"],
    ["docker run -d nginx # web server", "has a comment"],
    ["docker run --gpus all a", "no field for --gpus"],
    ["docker run -v $(pwd):/src a", "only a shell can expand $(pwd)"],
    ['docker run -e "A=$HOME" a', "only a shell can expand $HOME"],
    ["docker run -e TOKEN a", "TOKEN has no value"],
    ["docker run a && docker ps", "more than one command"],
    ["docker run -e 'A=b a", "not closed"],
    ["docker run --name", "needs a value"],
    ["docker run -d", "no image"],
    ["docker build .", "must begin with docker run"],
  ] as const) {
    expect(() => parseDockerRun(line), line).toThrow(cause);
  }
});

test("sizes and ports have the forms of the command line", () => {
  const sizes = ["512m", "512 MiB", "2G", "1.5gb", "1Ti", " "].map((size) => sizeMib({ size }, "size"));
  expect(sizes).toEqual([512, 512, 2048, 1536, 1 << 20, undefined]);
  expect(() => sizeMib({ size: "512" }, "size")).toThrow("unit");
  expect(
    ports({ all: "80, [::1]:53:54/UDP 127.0.0.1::80\n8000-8002:9000-9002 8000-8009:80" }, "all"),
  ).toMatchObject([
    { host: 0, vm: 80 },
    { address: "::1", host: 53, vm: 54, protocol: "udp" },
    { address: "127.0.0.1", host: 0, vm: 80 },
    { host: 8000, vm: 9000, count: 3 },
    { host: 8000, vm: 80, choice: 10 },
  ]);
  for (const all of ["http", "70000", "1-3:1-2", "80:"])
    expect(() => ports({ all }, "all"), all).toThrow("not a port");
});

test("filters select what those of blixard ps select", () => {
  const vm = { name: "web-1", phase: "failed", start: 1, spec: { image: "nginx:latest" } } as VmView;
  const selects = (text: string) => (parseFilter(text) as (vm: VmView) => boolean)(vm);
  const good = ["name=eb", "name=^web-1$", "name=w*1", "status=exited", "image=docker.io/library/nginx"];
  const bad = ["name=^eb", "name=web$", "name=w*b", "name=w*x*1", "status=created", "image=ngin"];
  expect([...good, ...bad].filter(selects)).toEqual(good);
});

test("output loses the sequences of terminals, and nothing else", () => {
  expect(plain("\x1b[1;31mred\x1b[0m\r\n\x1b]0;title\x07<b>\tü")).toBe("red\n<b>\tü");
});

test("a drain names the disks that it leaves behind", () => {
  const vms = [
    { vm: "placed", target: "two", keeps_disk: false },
    { vm: "waiting", keeps_disk: false },
    { vm: "on-ceph", target: "two", keeps_disk: true },
  ];
  const loss = lossOf({ vms, volumes: [] } as unknown as DrainStatus);
  expect(loss).toBe("These VMs will start with empty disks: placed.");
});
