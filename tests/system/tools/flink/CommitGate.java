import java.io.IOException;
import org.apache.flink.runtime.state.StateSnapshotContext;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.OneInputStreamOperator;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;

/**
 * Passes records on, and stops its task between a checkpoint and the sink's commit.
 *
 * <p>The first checkpoint after a record that ends in "!" queues a mail that blocks the task. The checkpoint still
 * completes, but its notification, on which the chained committer commits, waits behind that mail. One byte on
 * standard input ends the wait: 'c' lets the commit go ahead, and 'f' fails the task, so that Flink restores the
 * checkpoint and commits its transaction from a new producer.
 */
final class CommitGate extends AbstractStreamOperator<String> implements OneInputStreamOperator<String, String> {
    private static final long serialVersionUID = 1L;

    private boolean armed;

    @Override
    public void processElement(StreamRecord<String> record) {
        armed |= record.getValue().endsWith("!");
        output.collect(record);
    }

    @Override
    public void snapshotState(StateSnapshotContext context) {
        if (armed) {
            armed = false;
            long checkpoint = context.getCheckpointId();
            getContainingTask().getMailboxExecutorFactory().createExecutor(0).execute(() -> hold(checkpoint), "hold");
        }
    }

    private static void hold(long checkpoint) throws IOException {
        System.out.println("holding the commit of checkpoint " + checkpoint);
        if (System.in.read() != 'c') {
            throw new IOException("the test fails the task before its commit");
        }
    }
}
