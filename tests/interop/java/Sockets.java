import java.io.IOException;
import java.util.HashMap;
import java.util.Scanner;
import okhttp3.OkHttpClient;
import okhttp3.Request;
import okhttp3.Response;
import okhttp3.WebSocket;
import okhttp3.WebSocketListener;
import okio.ByteString;

/**
 * OkHttp's WebSockets, for the Android stand-in in ../js/phone_stand_ins.mjs.
 *
 * <p>Input lines are "ID open URL", "ID send BASE64" and "ID close".
 * Output lines are "ready", and then "ID message BASE64" and "ID end".
 */
public class Sockets {
  private static final OkHttpClient HTTP = new OkHttpClient();

  public static void main(String[] arguments) {
    var sockets = new HashMap<String, WebSocket>();
    var input = new Scanner(System.in);
    System.out.println("ready");
    while (input.hasNextLine()) {
      String[] words = input.nextLine().split(" ");
      String id = words[0];
      switch (words[1]) {
        case "open" -> sockets.put(id, HTTP.newWebSocket(request(words[2]), new Listener(id, words[2])));
        case "send" -> sockets.get(id).send(ByteString.decodeBase64(words[2]));
        case "close" -> sockets.get(id).close(1000, "");
        default -> throw new IllegalArgumentException(words[1]);
      }
    }
    System.exit(0);
  }

  private static Request request(String url) {
    return new Request.Builder().url(url).build();
  }

  /** Like the SDK, this listener ignores onClosing, and requests the path's /validate before it reports a failure. */
  private static class Listener extends WebSocketListener {
    private final String id;
    private final String url;

    Listener(String id, String url) {
      this.id = id;
      this.url = url;
    }

    @Override
    public void onMessage(WebSocket socket, ByteString bytes) {
      System.out.println(id + " message " + bytes.base64());
    }

    @Override
    public void onClosed(WebSocket socket, int code, String reason) {
      System.out.println(id + " end");
    }

    @Override
    public void onFailure(WebSocket socket, Throwable cause, Response response) {
      try {
        HTTP.newCall(request(url.replace("?", "/validate?"))).execute().close();
      } catch (IOException ignored) {
        // Only the duration of the request matters.
      }
      System.out.println(id + " end");
    }
  }
}
