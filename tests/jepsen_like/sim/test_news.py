"""Which `on_fenced` reports which loss."""

import pytest

from jepsen_like.sim.cluster.news import News


@pytest.mark.parametrize(
    ("session_id", "epoch", "is_reported"),
    [("s", 16, True), ("s", 17, True), ("s", 18, False), ("s", 15, False), ("other", 16, False)],
)
def test_a_loss_is_reported_under_its_epoch_or_a_later_one_of_its_node(session_id, epoch, is_reported):
    news = News()
    news.turned_false("s", 16, 0, has_expired=False)
    news.bound("s", 17)
    news.fenced(session_id, epoch)
    assert len(list(news.overdue(1, has_on_assigned=True))) == (0 if is_reported else 1)


def test_one_callback_does_not_report_two_losses():
    news = News()
    news.turned_false("s", 16, 0, has_expired=False)
    news.turned_true("s", 17, 1)
    news.turned_false("s", 17, 2, has_expired=False)
    news.fenced("s", 17)
    assert list(news.overdue(3, has_on_assigned=True)) == ["lost s (epoch 16) at 0 without notifying its embedder"]
