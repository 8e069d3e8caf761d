"""Has a script save when the job asks for it. `requests.py` sends the request, and `collector.py` takes the files."""
