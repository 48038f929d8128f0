"""Pauses in which a healthy rank's Python stack stands still. Each takes at least the given seconds.

They are the kinds of work that rank 0 does alone in public training scripts. Run as a program, this is their server.
"""

import asyncio
import contextlib
import ctypes
import hashlib
import http.client
import http.server
import multiprocessing
import os
import re
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import urllib.request
import zlib
from concurrent.futures import ThreadPoolExecutor

CHUNK = 100_000
TICK_SECONDS = 0.1


class Handler(http.server.BaseHTTPRequestHandler):
    """It takes and sends 1 MB a second, or a hundredth of that. A POST computes before it answers."""

    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        left = int(self.headers["Content-Length"])
        while left and (data := self.rfile.read(min(left, CHUNK))):
            left -= len(data)
            time.sleep(TICK_SECONDS)
        self.answer(0)

    def do_GET(self):
        _, size, ticks = self.path.split("/")
        self.answer(int(size) * int(ticks))
        for _ in range(int(ticks)):
            self.wfile.write(bytes(int(size)))
            time.sleep(TICK_SECONDS)

    def do_POST(self):
        end = time.monotonic() + float(self.path[1:])
        while time.monotonic() < end:
            pass
        self.answer(0)

    def answer(self, length):
        self.send_response(200)
        self.send_header("Content-Length", str(length))
        self.end_headers()


@contextlib.contextmanager
def server():
    """Yield the port of a server that is no descendant of this process, like one that the pod's command has started."""
    command = ["sh", "-c", f'"{sys.executable}" -S "{__file__}" &']
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as shell:
        pid, port = map(int, shell.stdout.readline().split())
    try:
        yield port
    finally:
        os.kill(pid, 9)


def for_seconds(seconds, call, size):
    """Make one call that takes about this long, whose size is scaled from a trial. Its time must be linear in that."""
    began = time.monotonic()
    call(size)
    call(int(size * 1.2 * seconds / (time.monotonic() - began)))
    while time.monotonic() < began + seconds:
        call(size)


def upload(seconds):
    with server() as port:
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.request("PUT", "/", bytes(CHUNK * 10 * (seconds + 5)))
        connection.getresponse()


def upload_in_a_pool(seconds):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(upload, [seconds] * 2))


def download(seconds, size=CHUNK):
    with server() as port:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/{size}/{10 * seconds}").read()


def slow_download(seconds):
    download(seconds, CHUNK // 100)


def download_with_requests(seconds):
    import requests

    with server() as port:
        requests.get(f"http://127.0.0.1:{port}/{CHUNK}/{10 * seconds}")


def download_with_asyncio(seconds):
    async def read(port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"GET /{CHUNK}/{10 * seconds} HTTP/1.0\r\n\r\n".encode())
        await reader.read()

    with server() as port:
        asyncio.run(read(port))


def download_from_a_socket(seconds):
    with server() as port, socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(f"GET /{CHUNK}/{10 * seconds} HTTP/1.0\r\n\r\n".encode())
        connection.recv(CHUNK * 10 * seconds, socket.MSG_WAITALL)


def short_answers(seconds):
    with server() as port:
        connection = http.client.HTTPConnection("127.0.0.1", port)
        for _ in range(seconds // 2):
            connection.request("GET", "/0/20")
            connection.getresponse().read()


def rollouts_of_a_local_server(seconds):
    with server() as port:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/{seconds}", b"")


def rollouts_in_a_pool(seconds):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(rollouts_of_a_local_server, seconds).result()


def sklearn_probe(seconds):
    import numpy
    from sklearn.linear_model import SGDClassifier

    features = numpy.random.default_rng(0).normal(size=(20_000, 100))
    for_seconds(seconds, lambda epochs: SGDClassifier(max_iter=epochs, tol=None).fit(features, features[:, 0] > 0), 200)


def numpy_statistics(seconds):
    import numpy

    row = numpy.ones(10_000)
    for_seconds(seconds, lambda rows: numpy.broadcast_to(row, (rows, len(row))).sum(), 200_000)


def matrix_root_for_fid(seconds):
    import scipy.linalg

    matrix = scipy.linalg.hilbert(600) + scipy.linalg.toeplitz(range(600, 0, -1))
    for_seconds(seconds, lambda count: list(map(scipy.linalg.sqrtm, [matrix] * count)), 2)


def torch_on_the_cpu(seconds):
    import torch

    row = torch.ones(10_000)
    for_seconds(seconds, lambda rows: row.expand(rows, -1).sum(), 500_000)


def tokenizing(seconds):
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    trainer = trainers.BpeTrainer(show_progress=False)
    text = "a corpus of plain words " * 4000
    for_seconds(seconds, lambda count: tokenizer.train_from_iterator([text] * count, trainer), 50)


def hashing(seconds):
    for_seconds(seconds, lambda rounds: hashlib.pbkdf2_hmac("sha256", b"weights", b"", rounds), 2_000_000)


def compressing_in_a_thread(seconds):
    data = os.urandom(1 << 22)
    thread = threading.Thread(target=for_seconds, args=(seconds, lambda n: [zlib.compress(data) for _ in range(n)], 5))
    thread.start()
    thread.join()


def querying_a_database(seconds):
    query = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT count(*) FROM n"
    for_seconds(seconds, lambda rows: sqlite3.connect(":memory:").execute(query, (rows,)).fetchall(), 3_000_000)


def call_with_gil(seconds):
    for_seconds(seconds, lambda count: sum(range(count)), 50_000_000)


def regular_expression_with_gil(seconds):
    for_seconds(seconds, lambda count: all(map(re.compile("(a+)+b|").match, ["a" * 18] * count)), 30)


def mapping_in_processes(seconds):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.map(hashing, [seconds])


def native_thread(seconds):
    """Compute in a thread that Python does not know, as a library's own pool does."""
    thread = ctypes.c_ulong()
    run = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)(lambda _: hashing(seconds))
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(thread), None, run, None)
    libc.pthread_join(thread, None)


NAMES = [name for name, each in list(globals().items()) if getattr(each, "__module__", "") == __name__]
NAMES = [name for name in NAMES if name not in ("Handler", "server", "for_seconds")]

if __name__ == "__main__":
    web = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    print(os.getpid(), web.server_port, flush=True)
    web.serve_forever()
