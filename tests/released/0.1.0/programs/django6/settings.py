import os

SECRET_KEY = "only for this program"
INSTALLED_APPS = ["raft.contrib.django", "shop"]
RAFT_SOCKET = f"unix://{os.getcwd()}/raft.sock"
BACKEND = "raft.contrib.django.tasks.RaftBackend"
TASKS = {
    "default": {"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": {"tries": 1}},
    "other": {"BACKEND": BACKEND},
}
