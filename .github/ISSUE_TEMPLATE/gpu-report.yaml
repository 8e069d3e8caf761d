name: GPU report / GPU 测试报告
description: Tell us how the self-test went on your GPUs, even if everything passed. You can write in English or Chinese.
body:
  - type: markdown
    attributes:
      value: Issues are public. Remove credentials and private names from everything that you paste.
  - type: textarea
    id: report
    attributes:
      label: deepseekjob-report.txt
      description: The section "Send us a report" of docs/guides/one-machine.md has the command that writes this file.
      render: text
    validations:
      required: true
  - type: input
    id: cluster
    attributes:
      label: Cluster and network
      placeholder: A rented container, or 4 nodes with InfiniBand
  - type: textarea
    id: problems
    attributes:
      label: What went wrong?
      description: >-
        These matter most: a step of the guide failed, a healthy job was restarted, a healthy GPU was called faulty, a hang was missed
        or blamed on the wrong rank, the loss jumped after a resume, or a message did not say what to do.
