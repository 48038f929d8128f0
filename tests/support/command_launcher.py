"""The settings that the launcher Command refuses, each as a change to a spec."""

REFUSED = {
    "topology": lambda spec: spec.update(topology="ParameterServer"),
    "checkpoint": lambda spec: spec.update(checkpoint={"everySteps": 5, "to": "s3://team"}),
    "gradients": lambda spec: spec.update(gradients={"maxNorm": 1}),
    "allReduce.backend": lambda spec: spec.update(allReduce={"backend": "Gloo"}),
    "workers.collectGarbageEverySteps": lambda spec: spec["workers"].update(collectGarbageEverySteps=5),
    "workers.minReplicas": lambda spec: spec["workers"].update(minReplicas=1),
    "workers.replaceStragglers": lambda spec: spec["workers"].update(replaceStragglers={}),
}
