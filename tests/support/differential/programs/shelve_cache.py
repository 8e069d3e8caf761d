"""Keeps the answers of a judge model in a shelf, which it opens for each question."""

import shelve

from workload import work

answers = []
for question in range(6):
    with shelve.open("out/judge_cache") as cache:
        answer = cache.get(str(question))
    if answer is None:
        work(question, seconds=3)
        answer = "yes" if question % 2 else "no"
        with shelve.open("out/judge_cache") as cache:
            cache[str(question)] = answer
    answers.append(answer)
with open("out/answers.txt", "w") as file:
    print(*answers, file=file)
