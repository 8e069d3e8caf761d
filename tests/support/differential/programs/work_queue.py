"""Takes tasks from a SQLite table, and stores each result in the same transaction."""

import sqlite3

from workload import work

db = sqlite3.connect("out/tasks.db")
db.execute("pragma journal_mode=wal")
db.execute("create table if not exists tasks (id integer primary key, result integer)")
with db:
    db.executemany("insert or ignore into tasks (id) values (?)", [(n,) for n in range(32)])
while row := db.execute("select id from tasks where result is null order by id").fetchone():
    work(row[0])
    with db:
        db.execute("update tasks set result = id * id where id = ?", row)
with open("out/results.txt", "w") as file:
    print(db.execute("select * from tasks").fetchall(), file=file)
db.close()
