"""A client of deploy/postgresql. It has libpq's default settings, and so no timeout.

write   inserts numbered rows, and appends the number and the time of each acknowledged one to /ledger/rows
read    prints the numbers of the stored rows
visit   keeps opening sessions side by side, and appends the number of each to /ledger/begun, and with its result to /ledger/ended
"""

import itertools
import sys
import threading
import time

import psycopg2


def connect():
    connection = psycopg2.connect(host="pg_primary", user="postgres")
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


def visit():
    def session(number):
        try:
            cursor = connect()
            cursor.execute("select pg_is_in_recovery()")
            result = "standby" if cursor.fetchone()[0] else "primary"
        except psycopg2.Error:
            result = "error"
        ended.write(f"{number} {result}\n".encode())

    with open("/ledger/begun", "x", buffering=1) as begun, open("/ledger/ended", "ab", buffering=0) as ended:
        for number in itertools.count():
            begun.write(f"{number}\n")
            threading.Thread(target=session, args=[number]).start()
            time.sleep(0.2)


{"write": write, "read": read, "visit": visit}[sys.argv[1]]()
