"""One process that trains the DLRM-like model with TensorFlow's ParameterServerStrategy, which is asynchronous.

A ClusterCoordinator schedules functions of several steps, and each worker has its own dataset. The strategy deals whole
tables to the servers in turn. Rows are gathered on the servers and updated there by TensorFlow's fused sparse Adagrad
kernel, which is called directly so that no Keras layer or optimizer is in the way.
"""

import json
import sys
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from benchmarks.click_data import EPSILON, LEARNING_RATE, TABLE_STD, Shape, clicks
from benchmarks.turns import take_turns


class Parameter:
    """A variable, and its Adagrad state on the same server."""

    def __init__(self, strategy: Any, size: Sequence[int], std: float) -> None:
        self.value = tf.Variable(lambda: tf.random.normal(size, stddev=std))
        with strategy.extended.colocate_vars_with(self.value):
            self._sum = tf.Variable(lambda: tf.zeros(size), trainable=False)

    def update(self, gradient: Any, ids: Any = None) -> None:
        """Apply the gradient of the whole variable, or that of some distinct rows."""
        common = {"var": self.value.handle, "accum": self._sum.handle, "lr": LEARNING_RATE, "epsilon": EPSILON}
        if ids is None:
            tf.raw_ops.ResourceApplyAdagradV2(grad=gradient, **common)
        else:
            tf.raw_ops.ResourceSparseApplyAdagradV2(grad=gradient, indices=ids, **common)


class Model:
    """The model of dlrm.py. With `pulls_unique`, a worker requests a repeated id only once."""

    def __init__(self, strategy: Any, shape: Shape, pulls_unique: bool) -> None:
        def layers(sizes: Sequence[tuple[int, int]]) -> list[tuple[Parameter, Parameter]]:
            # This is the standard deviation of torch's nn.Linear.
            stds = [(3 * inputs) ** -0.5 for inputs, _ in sizes]
            weights = [Parameter(strategy, size, std) for size, std in zip(sizes, stds, strict=True)]
            biases = [Parameter(strategy, size[1:], std) for size, std in zip(sizes, stds, strict=True)]
            return list(zip(weights, biases, strict=True))

        self.tables = [Parameter(strategy, (shape.rows, shape.width), TABLE_STD) for _ in range(shape.tables)]
        self._bottom = layers(shape.bottom_layers())
        self._top = layers(shape.top_layers())
        self._shape = shape
        self._pulls_unique = pulls_unique

    def step(self, dense: Any, ids: Any, labels: Any) -> Any:
        """Train on one batch, and return its loss."""
        columns = tf.unstack(ids)
        # Adagrad needs the sum of a repeated id's gradients, so the pushed rows are distinct in any case.
        distinct = [tf.unique(column) for column in columns]
        embedded = []
        for table, column, (unique, positions) in zip(self.tables, columns, distinct, strict=True):
            rows = tf.nn.embedding_lookup(table.value, unique if self._pulls_unique else column)
            embedded.append(tf.gather(rows, positions) if self._pulls_unique else rows)
        parameters = [parameter for layer in (*self._bottom, *self._top) for parameter in layer]
        with tf.GradientTape() as tape:
            tape.watch(embedded)
            loss = self._loss(dense, embedded, labels)
        of_rows, of_dense = tape.gradient(loss, (embedded, [parameter.value for parameter in parameters]))
        for table, (unique, positions), gradient in zip(self.tables, distinct, of_rows, strict=True):
            table.update(tf.math.unsorted_segment_sum(gradient, positions, tf.size(unique)), unique)
        for parameter, gradient in zip(parameters, of_dense, strict=True):
            parameter.update(gradient)
        return loss

    def _loss(self, dense: Any, embedded: Sequence[Any], labels: Any) -> Any:
        bottom = tf.nn.relu(_mlp(self._bottom, dense))
        features = tf.stack([bottom, *embedded], 1)
        products = tf.reshape(tf.matmul(features, features, transpose_b=True), (self._shape.batch_size, -1))
        logits = _mlp(self._top, tf.concat([bottom, tf.gather(products, self._shape.pairs(), axis=1)], 1))
        return tf.reduce_mean(tf.nn.sigmoid_cross_entropy_with_logits(labels, logits[:, 0]))


def _mlp(layers: Sequence[tuple[Parameter, Parameter]], values: Any) -> Any:
    for number, (weight, bias) in enumerate(layers):
        values = tf.nn.bias_add(tf.matmul(tf.nn.relu(values) if number else values, weight.value), bias.value)
    return values


def coordinate(cluster: Any, settings: dict[str, Any]) -> None:
    """Schedule steps until the benchmark closes its connection."""
    shape = Shape(**settings["shape"])
    steps_per_call = settings["steps_per_call"]
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(cluster, rpc_layer="grpc")
    strategy = tf.distribute.experimental.ParameterServerStrategy(resolver)
    coordinator = tf.distribute.coordinator.ClusterCoordinator(strategy)
    with strategy.scope():
        model = Model(strategy, shape, settings["pulls_unique"])

    # In files, the data stays out of the graph that the coordinator optimizes and sends.
    for rank in range(shape.workers):
        data = clicks(shape, rank)
        for name, values in data._asdict().items():
            values.tofile(f"{settings['folder']}/{name}-{rank}")

    def dataset() -> Any:
        rank = tf.as_string(tf.distribute.coordinator.experimental_get_current_worker_index())
        parts = []
        for name, like in data._asdict().items():
            content = tf.io.read_file(tf.strings.join([f"{settings['folder']}/{name}-", rank]))
            parts.append(tf.reshape(tf.io.decode_raw(content, like.dtype), like.shape))
        return tf.data.Dataset.from_tensor_slices(tuple(parts)).repeat().prefetch(2)

    @tf.function
    def call(batches: Any) -> Any:
        loss = 0.0
        for _ in tf.range(steps_per_call):
            loss = strategy.run(model.step, args=next(batches))
        return loss

    batches = iter(coordinator.create_per_worker_dataset(dataset))

    def make_steps(wanted: int) -> None:
        calls, rest = divmod(wanted, steps_per_call)
        if rest:
            raise ValueError(f"a turn has {wanted} steps; make that a multiple of {steps_per_call}")
        losses = [coordinator.schedule(call, args=(batches,)) for _ in range(calls * shape.workers)]
        coordinator.join()
        print(f"loss {losses[-1].fetch():.4f}", flush=True)

    take_turns(settings["folder"], make_steps)


def main(settings: dict[str, Any]) -> None:
    """Run the coordinator, a worker or a server."""
    # An operator gets one thread, as in the PyTorch systems. Independent operators still run concurrently.
    tf.config.threading.set_intra_op_parallelism_threads(1)
    cluster = tf.train.ClusterSpec(settings["cluster"])
    if settings["job"] == "chief":
        coordinate(cluster, settings)
        return
    server = tf.distribute.Server(cluster, job_name=settings["job"], task_index=settings["rank"], protocol="grpc")
    server.join()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
