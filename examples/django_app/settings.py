"""Django settings for the example. It needs no database, because Raft stores the state."""

import os

SECRET_KEY = os.environ.get("SECRET_KEY", "for this machine alone")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
INSTALLED_APPS = ["raft.contrib.django"]
MIDDLEWARE = ["django.middleware.csrf.CsrfViewMiddleware", "raft.contrib.django.errors"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
ROOT_URLCONF = "examples.django_app.urls"
USE_TZ = True

RAFT_APP = "examples.board:Board"
TEST_RUNNER = "raft.contrib.django.testing.Runner"
RAFT_TEST_REPLAY = True
RAFT_SOCKET = os.environ.get("RAFT_SOCKET", "unix:///run/board/raft.sock")
