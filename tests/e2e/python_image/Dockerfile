# Debian with Python, and without torch or anything from this project. The local cluster provides BASE.
ARG BASE
FROM ${BASE}
RUN ln -s python3 /usr/bin/python
