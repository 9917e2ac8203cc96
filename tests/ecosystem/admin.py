"""Runs java/AdminMethods.java, which calls every method of Java's Admin."""

from harness import Brokers, run_java_tests, run_tests, serve

# The first ACL makes the broker deny whatever no ACL allows.
COMMAND = serve("--super-user", "ANONYMOUS")


def admin_standalone(stack, root):
    run_java_tests(root, Brokers(stack, root, [COMMAND]), "AdminMethods")


def admin_cluster(stack, root):
    run_java_tests(root, Brokers(stack, root, [COMMAND] * 3), "AdminMethods")


run_tests(admin_standalone, admin_cluster)
