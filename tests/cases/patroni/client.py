"""A client of deploy/postgresql. It sets no timeout except for connecting.

write   inserts numbered rows, and appends the number and the time of each acknowledged one to /ledger/rows
read    prints the numbers of the stored rows
"""

import itertools
import sys
import time

import psycopg2


def connect():
    connection = psycopg2.connect(host="pg_primary", user="postgres", connect_timeout=3)
    connection.autocommit = True
    return connection.cursor()


def write():
    cursor = None
    with open("/ledger/rows", "x", buffering=1) as ledger:
        for number in itertools.count():
            time.sleep(0.05)
            try:
                if cursor is None:
                    cursor = connect()
                    cursor.execute("create table if not exists log (id int primary key)")
                cursor.execute("insert into log values (%s)", [number])
                ledger.write(f"{number} {time.monotonic():.3f}\n")
            except psycopg2.Error as error:
                print(number, error, file=sys.stderr)
                cursor = None
                time.sleep(0.2)


def read():
    cursor = connect()
    cursor.execute("select id from log")
    print("\n".join(str(number) for (number,) in cursor))


{"write": write, "read": read}[sys.argv[1]]()
