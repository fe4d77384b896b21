"""Testcontainers starts PostgreSQL with a script, and copies a further file into the running container."""

import io
import tarfile

import pg8000.native
from testcontainers.community.postgres import PostgresContainer

SCRIPT = b"CREATE TABLE pets AS SELECT 'cat' AS name;\n"

postgres = PostgresContainer("postgres:latest")
with postgres.with_copy_into_container(SCRIPT, "/docker-entrypoint-initdb.d/pets.sql"):
    host, port = postgres.get_container_host_ip(), postgres.get_exposed_port(5432)
    database = pg8000.native.Connection("test", host, "test", int(port), "test")
    postgres.copy_into_container(b"dog\n", "/tmp/more.txt")
    database.run("COPY pets FROM '/tmp/more.txt'")
    assert database.run("SELECT name FROM pets ORDER BY name") == [["cat"], ["dog"]]
    database.run("COPY pets TO '/tmp/all.txt'")
    parts, _ = postgres.get_wrapped_container().get_archive("/tmp/all.txt")
    file = tarfile.open(fileobj=io.BytesIO(b"".join(parts))).extractfile("all.txt")
    assert file and file.read() == b"cat\ndog\n"
    assert b"ready to accept connections" in postgres.get_logs()[1]
