name: Feature request
description: A task that Gantry cannot do, or that its manual does not explain
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What are you trying to do?
      description: Describe the task before a solution.
    validations: { required: true }
  - type: textarea
    attributes:
      label: How do you do it today?
      description: Your workaround, or the way that another tool does it.
